// Command go_worker shows how a program in another language uses the worker protocol.
//
//	go_worker SOCKET
//
// It reads commands from its standard input, where a VPN would read packets, and answers each with one line:
//
//	login ID               starts a session
//	reconnect ID COUNTER   continues it here, wherever it was
//	packet ID              "passed" or "dropped"
//	logout ID              ends it
//
// It exits when the connection ends. A VPN would reconnect, or leave that to its service manager.
package main

import (
	"bufio"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
)

const maxCommand = 32768 // A longer line of input is refused.

var binding = Binding{TransportID: fmt.Sprint("stdin-", os.Getpid()), Proto: "text", Remote: "localhost"}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: go_worker SOCKET")
	}
	worker, err := Connect(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	stopping := make(chan os.Signal, 1)
	signal.Notify(stopping, syscall.SIGTERM)
	go func() {
		select {
		case <-worker.Done:
			log.Fatal("the connection to the node has ended: ", worker.Err)
		case <-stopping:
			if err := worker.Leave(); err != nil {
				log.Fatal(err)
			}
			os.Exit(0)
		}
	}()
	fmt.Println("connected")
	handles := map[string]uint64{}
	input := bufio.NewReaderSize(os.Stdin, maxCommand)
	for {
		line, isTooLong, err := input.ReadLine()
		if err != nil {
			return
		}
		if isTooLong {
			skipLine(input)
			fmt.Println("error: the command is too long")
		} else if err := execute(worker, handles, string(line)); err != nil {
			fmt.Println("error:", err)
		}
	}
}

func skipLine(input *bufio.Reader) {
	for hasMore := true; hasMore; {
		_, hasMore, _ = input.ReadLine()
	}
}

func execute(worker *Worker, handles map[string]uint64, line string) error {
	var command, id string
	var counter uint64
	words, _ := fmt.Sscan(line, &command, &id, &counter)
	var answer Message
	var err error
	switch {
	case command == "packet" && words == 2:
		if !worker.Pass(handles[id], func() { fmt.Println("passed") }) {
			fmt.Println("dropped")
		}
		return nil
	case command == "logout" && words == 2:
		if _, err = worker.Call("logout", Fields{"handle": handles[id]}); err == nil {
			delete(handles, id)
			fmt.Println("logged out")
		}
		return err
	case command == "login" && words == 2:
		// A VPN authenticates the client first, and stores its sealed key as "value".
		answer, err = worker.Call("login", Fields{"session_id": id, "binding": binding})
	case command == "reconnect" && words == 3:
		answer, err = reconnect(worker, id, counter)
	default:
		err = fmt.Errorf("type login ID, reconnect ID COUNTER, packet ID or logout ID")
	}
	if err == nil {
		handles[id] = answer.Handle
		fmt.Println("serving", id, "in epoch", answer.Session.Epoch)
	}
	return err
}

func reconnect(worker *Worker, id string, counter uint64) (Message, error) {
	// The id is not authenticated yet. Call refuses one that the protocol does not allow.
	found, err := worker.Call("get", Fields{"session_id": id})
	if err != nil {
		return found, err
	}
	// A VPN verifies the request and its counter here, with the key in found.Session.Value.
	return worker.Call("reconnect", Fields{
		"session_id": id, "created_at_ms": found.Session.CreatedAtMs, "binding": binding, "counter": counter,
	})
}
