package main

import (
	"bytes"
	"net"
	"strings"
	"testing"
	"time"
)

// recorder is a connection that keeps what is written to it.
type recorder struct {
	net.Conn
	sent bytes.Buffer
}

func (r *recorder) Write(data []byte) (int, error)   { return r.sent.Write(data) }
func (r *recorder) SetWriteDeadline(time.Time) error { return nil }

// recorded returns a Worker whose calls do not wait for an answer.
func recorded() (*Worker, *bytes.Buffer) {
	conn := &recorder{}
	worker := &Worker{Done: make(chan struct{}), conn: conn, calls: map[uint64]chan Message{}}
	close(worker.Done)
	return worker, &conn.sent
}

func TestOnlyValidCallsAreSent(t *testing.T) {
	const frame = len(`{"id":1,"op":"login","policy":""}`)
	cases := map[string]struct {
		fields Fields
		isSent bool
	}{
		"the longest id":          {Fields{"session_id": strings.Repeat("~", 64)}, true},
		"a longer id":             {Fields{"session_id": strings.Repeat("a", 65)}, false},
		"an empty id":             {Fields{"session_id": ""}, false},
		"an id with a space":      {Fields{"session_id": "a b"}, false},
		"an id with DEL":          {Fields{"session_id": "a\x7f"}, false},
		"the longest binding":     {Fields{"binding": Binding{"t 1", "udp", strings.Repeat("a", 128)}}, true},
		"a longer binding":        {Fields{"binding": Binding{"t1", "udp", strings.Repeat("a", 129)}}, false},
		"a binding in Latin-1":    {Fields{"binding": Binding{"caf\xe9", "udp", "host"}}, false},
		"a binding with no proto": {Fields{"binding": Binding{"t1", "", "host"}}, false},
		"the longest line":        {Fields{"policy": strings.Repeat("a", 16384-frame)}, true},
		"a longer line":           {Fields{"policy": strings.Repeat("a", 16385-frame)}, false},
		"a huge token":            {Fields{"token": make([]byte, 13000)}, false},
	}
	for name, c := range cases {
		worker, sent := recorded()
		_, err := worker.Call("login", c.fields)
		if isSent := sent.Len() > 0; isSent != c.isSent || (len(worker.calls) > 0) != c.isSent {
			t.Errorf("%s: %d bytes were sent, and %d calls are pending: %v", name, sent.Len(), len(worker.calls), err)
		}
	}
}

func TestReleasedOmitsEmptyFields(t *testing.T) {
	worker, sent := recorded()
	if err := worker.release(7); err != nil || sent.String() != `{"op":"released","handle":7}`+"\n" {
		t.Errorf("it sent %q: %v", sent, err)
	}
}
