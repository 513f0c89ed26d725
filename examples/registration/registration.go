package main

import (
	"context"
	"encoding/json"
	"io"
	"log"
	"net"
	"net/http"
	"os/signal"
	"strings"
	"syscall"
	"time"
)

const address = "127.0.0.1:9001"
const drain = 3 * time.Second // time for callers to learn that the instance is gone
const names = `"region_id":"lab","service_id":"orders","instance_id":"orders-1"`
const instance = `{"instances":[{` + names + `,"url":"http://` + address + `/","lease_ttl_ms":20000}]}`
const key = `{"instance_keys":[{` + names + `}]}`

var nodes = []string{"http://127.0.0.1:8081", "http://127.0.0.1:8082", "http://127.0.0.1:8083"}
var client = http.Client{Timeout: 3 * time.Second}

func send(operation, body string) string {
	response, err := client.Post(nodes[0]+"/api/registry/"+operation, "application/json", strings.NewReader(body))
	if err != nil {
		log.Print(err)
		return ""
	}
	defer response.Body.Close()
	var result struct {
		ResponseStatus struct{ Status string } `json:"response_status"`
	}
	text, _ := io.ReadAll(response.Body)
	json.Unmarshal(text, &result)
	if result.ResponseStatus.Status != "success" {
		log.Printf("%s: %s", operation, text)
	}
	return result.ResponseStatus.Status
}

func keepRegistered(stop context.Context) {
	for operation, body := "register", instance; stop.Err() == nil; {
		pause := time.Second
		switch send(operation, body) {
		case "success":
			operation, body, pause = "heartbeat", key, 20*time.Second/3
		case "partial_fail":
			operation, body = "register", instance
		default:
			nodes = append(nodes[1:], nodes[0])
		}
		select {
		case <-stop.Done():
		case <-time.After(pause):
		}
	}
}

// unregister tries the nodes in turn, for long enough to outlast an election.
func unregister() {
	for end := time.Now().Add(15 * time.Second); time.Now().Before(end); time.Sleep(200 * time.Millisecond) {
		if status := send("unregister", key); status == "success" || status == "partial_fail" {
			return
		}
		nodes = append(nodes[1:], nodes[0])
	}
}

func main() {
	stop, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	listener, err := net.Listen("tcp", address)
	if err != nil {
		log.Fatal(err)
	}
	http.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "hello\n") })
	var server http.Server
	go server.Serve(listener)

	keepRegistered(stop)
	unregister()
	time.Sleep(drain)
	server.Shutdown(context.Background()) // for a gRPC server: GracefulStop
}
