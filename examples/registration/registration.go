package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"
)

const address = "127.0.0.1:9001"
const drain = 5 * time.Second // time for callers to learn that the instance is gone
const names = `"region_id":"lab","service_id":"orders","instance_id":"orders-1"`
const instance = `{"instances":[{` + names + `,"url":"http://` + address + `/","lease_ttl_ms":20000}]}`
const key = `{"instance_keys":[{` + names + `}]}`

var nodes = []string{"https://10.0.0.1:8443", "https://10.0.0.2:8443", "https://10.0.0.3:8443"}
var client = http.Client{Timeout: 3 * time.Second}

// trust makes the client accept only the nodes of the CA in this file.
func trust(path string) {
	pem, err := os.ReadFile(path)
	if err != nil {
		log.Fatal(err)
	}
	authorities := x509.NewCertPool()
	if !authorities.AppendCertsFromPEM(pem) {
		log.Fatalf("%s has no certificate", path)
	}
	client.Transport = &http.Transport{TLSClientConfig: &tls.Config{RootCAs: authorities}}
}

// send returns the HTTP status, or 0 if the node does not respond.
func send(operation, body string) int {
	request, _ := http.NewRequest("POST", nodes[0]+"/api/registry/"+operation, strings.NewReader(body))
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("X-Artemis-Http-Errors", "true") // otherwise a failure is HTTP 200
	if token := os.Getenv("ARTEMIS_TOKEN"); token != "" {
		request.Header.Set("Authorization", "Bearer "+token)
	}
	response, err := client.Do(request)
	if err != nil {
		log.Print(err)
		return 0
	}
	defer response.Body.Close()
	text, _ := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		log.Printf("%s: %s", operation, text)
	}
	return response.StatusCode
}

func keepRegistered(stop context.Context) {
	for operation, body := "register", instance; stop.Err() == nil; {
		pause := time.Second
		switch status := send(operation, body); {
		case status == http.StatusOK:
			operation, body, pause = "heartbeat", key, 20*time.Second/3
		case status == http.StatusNotFound && operation == "heartbeat": // the lease has expired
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
		if send("unregister", key) == http.StatusOK {
			return
		}
		nodes = append(nodes[1:], nodes[0])
	}
}

func main() {
	if path := os.Getenv("ARTEMIS_CACERT"); path != "" {
		trust(path)
	}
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
