// A program for the tests of the Go clock. It prints "ready", does what its first argument names,
// prints the result, and goes on running.
package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"syscall"
	"time"
)

func main() {
	fmt.Println("ready")
	switch os.Args[1] {
	case "sleep":
		began := time.Now()
		for round := 0; round < 100; round++ {
			time.Sleep(37 * time.Second)
		}
		fmt.Println(time.Since(began).Seconds(), time.Now().Unix())
	case "count":
		for round := 0; round < 200; round++ {
			time.Sleep(50 * time.Millisecond)
		}
		fmt.Println("counted")
	case "pipe":
		child := exec.Command("sleep", "1")
		output, _ := child.StdoutPipe()
		limit := time.AfterFunc(time.Minute, func() { output.Close() })
		child.Start()
		_, err := io.ReadAll(output)
		limit.Stop()
		child.Wait()
		fmt.Println(err)
	case "call":
		limit := time.AfterFunc(time.Minute, func() { fmt.Println("too late") })
		syscall.Select(0, nil, nil, nil, &syscall.Timeval{Sec: 1})
		limit.Stop()
		fmt.Println(nil)
	case "request":
		_, err := (&http.Client{Timeout: time.Minute}).Get(os.Args[2])
		fmt.Println(err)
	case "child":
		limited, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		fmt.Println(exec.CommandContext(limited, "sleep", "1").Run())
	case "exec":
		panic(syscall.Exec(os.Args[0], []string{os.Args[0], "nothing"}, nil))
	case "listen":
		panic(http.ListenAndServe("127.0.0.1:"+os.Args[2], nil))
	}
	time.Sleep(1000 * time.Hour)
}
