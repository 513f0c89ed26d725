// An Artemis client: one HTTP connection for writes, and one WebSocket for the watch.
package main

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/gorilla/websocket"
)

var (
	caFile = flag.String("ca", "", "PEM file of the nodes' CA; enables TLS")
	digits = regexp.MustCompile(`\d+`)
)

type artemis struct {
	*application
	tls     *tls.Config
	headers http.Header
	node    int
	conn    net.Conn
	reader  *bufio.Reader
}

func newArtemis(caFile, token string) func(*application) registry {
	var config *tls.Config
	if caFile != "" {
		pem, err := os.ReadFile(caFile)
		config = &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "127.0.0.1"}
		if err != nil || !config.RootCAs.AppendCertsFromPEM(pem) {
			log.Fatalf("-ca: cannot read a certificate from %s: %v", caFile, err)
		}
	}
	headers := http.Header{}
	if token != "" {
		headers.Set("Authorization", "Bearer "+token)
	}
	return func(app *application) registry {
		return &artemis{application: app, tls: config, headers: headers, node: app.id % len(nodes)}
	}
}

func (c *artemis) failOver() {
	if c.conn != nil {
		c.conn.Close()
		c.conn = nil
	}
	c.node = anotherNode(c.node)
}

func (c *artemis) post(operation, body string) (content []byte, err error) {
	if c.conn == nil {
		if c.conn, err = c.dialer.Dial("tcp", nodes[c.node]); err != nil {
			return
		}
		if c.tls != nil {
			c.conn = tls.Client(c.conn, c.tls)
		}
		c.reader = bufio.NewReaderSize(c.conn, 1024)
	}
	c.conn.SetDeadline(time.Now().Add(requestTimeout))
	var request bytes.Buffer
	fmt.Fprintf(&request, "POST /api/registry/%s HTTP/1.1\r\nHost: registry\r\nContent-Type: application/json\r\n", operation)
	c.headers.Write(&request)
	fmt.Fprintf(&request, "Content-Length: %d\r\n\r\n%s", len(body), body)
	c.conn.Write(request.Bytes())
	response, err := http.ReadResponse(c.reader, nil)
	if err != nil {
		return
	}
	content, err = io.ReadAll(response.Body)
	if err == nil && (response.StatusCode != 200 || bytes.Contains(content, []byte(`"status":"fail"`))) {
		reason := content[max(0, bytes.Index(content, []byte("error_message"))):]
		increment(fmt.Sprintf("error %d %.150s", response.StatusCode, digits.ReplaceAll(reason, []byte("N"))))
		err = errors.New("refused")
	}
	return
}

func (c *artemis) register(sent int64) error {
	_, err := c.post("register", `{"instances":[`+c.instance(sent)+`]}`)
	return err
}

func (c *artemis) renew() (bool, error) {
	content, err := c.post("heartbeat", `{"instance_keys":[{`+c.key()+`}]}`)
	return bytes.Contains(content, []byte(`"status":"success"`)), err
}

func (c *artemis) watch() {
	dialer := websocket.Dialer{NetDial: c.dialer.Dial, TLSClientConfig: c.tls, ReadBufferSize: 1024, WriteBufferSize: 256, HandshakeTimeout: 5 * time.Second}
	scheme, since := "ws", "now"
	if c.tls != nil {
		scheme = "wss"
	}
	for node := c.id % len(nodes); ; node = anotherNode(node) {
		url := fmt.Sprintf("%s://%s/api/watch?since=%s&services=%s", scheme, nodes[node], since, strings.Join(c.watched, ","))
		if socket, _, err := dialer.Dial(url, c.headers); err != nil {
			increment("watch refused")
		} else {
			increment("watching")
			since = follow(socket, since)
			increment("unwatched")
			socket.Close()
		}
		backOff()
	}
}

// follow reads a watch until it ends, and returns the revision from which to resume.
func follow(socket *websocket.Conn, since string) string {
	for {
		_, message, err := socket.ReadMessage()
		if err != nil {
			return since
		}
		observeChanges(message)
		if at := bytes.LastIndex(message, []byte(`"revision":`)); at >= 0 {
			since = strings.TrimRight(string(message[at+len(`"revision":`):]), "}")
		}
		if bytes.Contains(message, []byte(`"oldest"`)) {
			increment("compacted")
			return since
		}
	}
}
