// A client of raftstore's worker protocol, for Linux. The rules are those of docs/worker-protocol.md.

package main

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"syscall"
	"time"
	"unsafe"
)

const (
	upgrade       = "GET /v1/worker HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: raftstore-worker/1\r\n\r\n"
	maxLine       = 16384 + 1 // with the line feed
	minRenewal    = 20 * time.Millisecond
	ioTimeout     = 30 * time.Second // Give up on a node that is silent this long.
	clockBoottime = 7                // CLOCK_BOOTTIME in <linux/time.h>
)

// Fields is a JSON object. A []byte in it is sent as Base64.
type Fields map[string]any

// Session has the fields of a session that a worker needs.
type Session struct {
	ID          string `json:"session_id"`
	Epoch       uint64 `json:"epoch"`
	CreatedAtMs uint64 `json:"created_at_ms"`
	Value       []byte `json:"value"`
}

// Message is a line from the node: an answer or an event.
type Message struct {
	ID      uint64   `json:"id"`
	Event   string   `json:"event"`
	Handle  uint64   `json:"handle"`
	Session *Session `json:"session"`
	ValidMs int64    `json:"valid_ms"`
	Problem string   `json:"problem"`
	Error   Fields   `json:"error"`
}

// Worker is one connection to the node. Its handles and its deadline end with it, so never use a handle
// with another Worker. All methods are safe for concurrent use.
type Worker struct {
	Done chan struct{} // closed when the connection has ended
	Err  error         // why, once Done is closed

	conn     net.Conn
	mutex    sync.RWMutex // guards the fields below
	handles  map[uint64]bool
	deadline time.Duration // on CLOCK_BOOTTIME
	calls    map[uint64]chan Message
	lastID   uint64
}

// Connect opens a connection to the node's Unix socket, and keeps renewing the deadline.
func Connect(path string) (*Worker, error) {
	conn, err := net.DialTimeout("unix", path, ioTimeout)
	if err != nil {
		return nil, err
	}
	reader := bufio.NewReaderSize(conn, maxLine)
	if err := handshake(conn, reader); err != nil {
		conn.Close()
		return nil, err
	}
	w := &Worker{Done: make(chan struct{}), conn: conn, handles: map[uint64]bool{}, calls: map[uint64]chan Message{}}
	go func() { w.end(w.read(reader)) }()
	if _, err := w.Call("hello", Fields{"keep_alive": true}); err != nil {
		conn.Close()
		return nil, err
	}
	go w.renew()
	return w, nil
}

func handshake(conn net.Conn, reader *bufio.Reader) error {
	conn.SetDeadline(time.Now().Add(ioTimeout))
	if _, err := io.WriteString(conn, upgrade); err != nil {
		return err
	}
	response, err := http.ReadResponse(reader, nil)
	if err == nil && response.StatusCode != http.StatusSwitchingProtocols {
		return fmt.Errorf("the node answers %s", response.Status)
	}
	return err
}

// Pass calls forward if the handle may be served now (rule 1), and reports whether it did.
// A release waits for forward, which must therefore return quickly and must not use the Worker.
func (w *Worker) Pass(handle uint64, forward func()) bool {
	w.mutex.RLock()
	defer w.mutex.RUnlock()
	allowed := w.handles[handle] && boottime() < w.deadline
	if allowed {
		forward()
	}
	return allowed
}

// Call sends a request and waits for its answer.
func (w *Worker) Call(op string, fields Fields) (Message, error) {
	answered := make(chan Message, 1)
	w.mutex.Lock()
	w.lastID++
	request := Fields{"op": op, "id": w.lastID}
	w.calls[w.lastID] = answered
	w.mutex.Unlock()
	for key, value := range fields {
		request[key] = value
	}
	w.send(request)
	select {
	case answer := <-answered:
		if answer.Error != nil {
			return answer, fmt.Errorf("%s: %v", op, answer.Error)
		}
		return answer, nil
	case <-w.Done:
		return Message{}, fmt.Errorf("%s: the outcome is unknown: %w", op, w.Err)
	}
}

// send needs no lock, because a net.Conn does not interleave writes.
func (w *Worker) send(request Fields) {
	w.conn.SetWriteDeadline(time.Now().Add(ioTimeout))
	if err := json.NewEncoder(w.conn).Encode(request); err != nil {
		w.conn.Close() // This ends read, and so all calls.
	}
}

// renew follows rule 2. Call returns only after read has applied all earlier lines, so no deadline overtakes an event.
func (w *Worker) renew() {
	for {
		asked := boottime()
		answer, err := w.Call("deadline", nil)
		if err != nil {
			w.conn.Close()
			return
		}
		w.mutex.Lock()
		if granted := asked + time.Duration(answer.ValidMs)*time.Millisecond; granted > w.deadline {
			w.deadline = granted
		}
		wait := (w.deadline - boottime()) / 4
		w.mutex.Unlock()
		if wait < minRenewal {
			wait = minRenewal
		}
		time.Sleep(wait)
	}
}

// read applies the node's lines in order (rule 3), until the connection fails.
func (w *Worker) read(reader *bufio.Reader) error {
	for {
		w.conn.SetReadDeadline(time.Now().Add(ioTimeout))
		line, err := reader.ReadSlice('\n')
		if err != nil {
			return err
		}
		var message Message
		if err := json.Unmarshal(line, &message); err != nil {
			return err
		}
		switch message.Event {
		case "":
			w.answer(message)
		case "release":
			w.mutex.Lock() // It waits for the packets that are passing (rule 4).
			delete(w.handles, message.Handle)
			w.mutex.Unlock()
			w.send(Fields{"op": "released", "handle": message.Handle})
		case "error":
			return errors.New(message.Problem)
		}
	}
}

// answer records a new handle here, because its release may be read before the caller wakes up.
func (w *Worker) answer(message Message) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if message.Handle != 0 {
		w.handles[message.Handle] = true
	}
	if answered, found := w.calls[message.ID]; found {
		delete(w.calls, message.ID)
		answered <- message
	}
}

// end drops all handles (rule 5).
func (w *Worker) end(cause error) {
	w.mutex.Lock()
	w.handles = nil
	w.mutex.Unlock()
	w.conn.Close()
	w.Err = cause
	close(w.Done)
}

// boottime reads the clock that keeps running during suspend, which time.Now does not.
func boottime() time.Duration {
	var now syscall.Timespec
	if _, _, errno := syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&now)), 0); errno != 0 {
		panic(errno)
	}
	return time.Duration(now.Nano())
}
