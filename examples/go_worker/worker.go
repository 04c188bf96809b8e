// A client of raftstore's worker protocol, for Linux. The rules are those of docs/reference/worker-protocol.md.

package main

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"
)

const (
	upgrade       = "GET /v1/worker HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: raftstore-worker/1\r\n\r\n"
	maxLine       = 16384 + 1 // with the line feed
	maxID         = 64
	maxText       = 128 // each string of a binding
	minRenewal    = 20 * time.Millisecond
	ioTimeout     = 30 * time.Second // Give up on a node that is silent this long.
	clockBoottime = 7                // CLOCK_BOOTTIME in <linux/time.h>
)

// Fields is a JSON object. A []byte in it is sent as Base64.
type Fields map[string]any

// Binding is the connection over which a client is reached.
type Binding struct {
	TransportID string `json:"transport_id"`
	Proto       string `json:"proto"`
	Remote      string `json:"remote"`
}

// released answers a release event. Empty fields must be omitted, because the node takes an empty
// problem as a veto, and an empty value as the session's new one.
type released struct {
	Op      string `json:"op"`
	Handle  uint64 `json:"handle"`
	Value   []byte `json:"value,omitempty"`
	Problem string `json:"problem,omitempty"`
}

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
	lastID   atomic.Uint64
	mutex    sync.RWMutex // guards the fields below
	handles  map[uint64]bool
	deadline time.Duration // on CLOCK_BOOTTIME
	calls    map[uint64]chan Message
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
	if _, err := w.Call("hello", Fields{}); err != nil {
		conn.Close()
		return nil, err
	}
	w.Call("about", Fields{}) // This is not an old Python worker. A node of 0.11.0 refuses that, which does no harm.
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

// Call sends a request and waits for its answer. It refuses an invalid id or binding and an overlong
// request without sending anything, so that no client's input can cost the connection.
func (w *Worker) Call(op string, fields Fields) (Message, error) {
	if err := validate(fields); err != nil {
		return Message{}, fmt.Errorf("%s: %w", op, err)
	}
	id := w.lastID.Add(1)
	request := Fields{"op": op, "id": id}
	for key, value := range fields {
		request[key] = value
	}
	line, err := encode(request)
	if err != nil {
		return Message{}, fmt.Errorf("%s: %w", op, err)
	}
	answered := make(chan Message, 1)
	w.mutex.Lock()
	w.calls[id] = answered
	w.mutex.Unlock()
	w.send(line)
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

// validate checks the fields that usually come from a client's packet.
func validate(fields Fields) error {
	if value, found := fields["session_id"]; found {
		if id, _ := value.(string); !isText(id, maxID) || strings.Contains(id, " ") {
			return fmt.Errorf("session_id must be 1 to %d printable ASCII characters without spaces", maxID)
		}
	}
	if value, found := fields["binding"]; found {
		b, _ := value.(Binding)
		if !isText(b.TransportID, maxText) || !isText(b.Proto, maxText) || !isText(b.Remote, maxText) {
			return fmt.Errorf("binding must be a Binding whose strings are 1 to %d printable ASCII characters", maxText)
		}
	}
	return nil
}

// isText reports whether text is 1 to limit printable ASCII characters.
func isText(text string, limit int) bool {
	isUnprintable := func(r rune) bool { return r < ' ' || r > '~' }
	return text != "" && len(text) <= limit && strings.IndexFunc(text, isUnprintable) < 0
}

// encode returns the line for a request. The node would close the connection after an overlong one.
func encode(request any) ([]byte, error) {
	line, err := json.Marshal(request)
	if err != nil {
		return nil, err
	}
	if len(line) >= maxLine {
		return nil, fmt.Errorf("the request has %d bytes, and the limit is %d", len(line), maxLine-1)
	}
	return append(line, '\n'), nil
}

// send needs no lock, because a net.Conn does not interleave writes.
func (w *Worker) send(line []byte) {
	w.conn.SetWriteDeadline(time.Now().Add(ioTimeout))
	if _, err := w.conn.Write(line); err != nil {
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
			if err := w.release(message.Handle); err != nil {
				return err
			}
		case "error":
			return errors.New(message.Problem)
		}
	}
}

// Leave releases all handles, so that their sessions need not wait for the deadline. Exit afterwards.
func (w *Worker) Leave() error {
	if _, err := w.Call("leave", Fields{}); err != nil {
		return err
	}
	w.mutex.Lock()
	handles := w.handles
	w.handles = map[uint64]bool{}
	w.mutex.Unlock()
	for handle := range handles {
		if err := w.release(handle); err != nil {
			return err
		}
	}
	_, err := w.Call("leave", Fields{}) // By this answer the node has read the releases.
	return err
}

// release drops a handle, and confirms that to the node (rule 4).
func (w *Worker) release(handle uint64) error {
	w.mutex.Lock() // It waits for the packets that are passing.
	delete(w.handles, handle)
	w.mutex.Unlock()
	line, err := encode(released{Op: "released", Handle: handle})
	if err == nil {
		w.send(line)
	}
	return err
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
