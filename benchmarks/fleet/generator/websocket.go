// A minimal client of Artemis: one HTTP connection for writes, and one WebSocket for the watch.
package main

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/gorilla/websocket"
)

type socketClient struct {
	*application
	*credentials
	headers http.Header
	node    int
	conn    net.Conn
	reader  *bufio.Reader
}

func newSocketClient(app *application, credentials *credentials) registry {
	headers := http.Header{}
	if credentials.token != "" {
		headers.Set("Authorization", "Bearer "+credentials.token)
	}
	return &socketClient{application: app, credentials: credentials, headers: headers, node: app.id % len(nodes)}
}

func (c *socketClient) nextRenewal(last time.Time) time.Time { return last.Add(*ttl / 3) }

func (c *socketClient) registrationRenews() bool { return true }

func (c *socketClient) failOver(string, int, time.Duration) {
	if c.conn != nil {
		c.conn.Close()
		c.conn = nil
	}
	c.node = anotherNode(c.node)
	backOff()
}

func (c *socketClient) post(operation, body string) (content []byte, err error) {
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
	if err == nil {
		err = refusal(response, content)
	}
	if url := response.Header.Get("x-artemis-move-to"); url != "" && err == nil {
		increment("moved")
		c.conn.Close()
		c.conn, c.node = nil, nodeAt(url, c.node)
	}
	return
}

func (c *socketClient) register(sent int64) error {
	_, err := c.post("register", `{"instances":[`+c.instance(sent)+`]}`)
	return err
}

func (c *socketClient) renew() (bool, error) {
	content, err := c.post("heartbeat", `{"instance_keys":[{`+c.key()+`}]}`)
	return isSuccess(content), err
}

func (c *socketClient) watch() {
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
		if revision := lastRevision(message); revision != "" {
			since = revision
		}
		if bytes.Contains(message, []byte(`"oldest"`)) {
			increment("compacted")
			return since
		}
	}
}
