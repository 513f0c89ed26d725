// The default Python client of Artemis, as an application uses it: register, follow five services, and now and then
// register again. A test compares its requests with those of the real client, byte for byte.
//
// Left out: the retry budget, adaptive connect timeouts, and the third connection that the real client opens if a
// registration coincides with a renewal. Here the registration waits.
package main

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	userAgent      = "python-httpx/0.29.0"
	connectTimeout = time.Second
	readTimeout    = 2500 * time.Millisecond
	callTimeout    = 5 * time.Second
	keepAlive      = 50 * time.Second
	bookmarkPeriod = 10 * time.Second
	// The client waits this long for further services before it opens the watch.
	watchDelay = 100 * time.Millisecond
)

type connection struct {
	net.Conn
	node      int
	reader    *bufio.Reader
	idleSince time.Time
}

type python struct {
	*application
	*credentials
	nodes   nodeSelector
	timeout adaptiveTimeout
	// The pool of the real client, by node: the watch takes the connection of the lookups, and renewals open another.
	mutex     sync.Mutex
	idle      []*connection
	epoch     string
	sent      int64
	requestID string
	// Renewals are sent at beatAt, plus a multiple of beatPeriod. That is 0 unless the last renewal has announced a beat.
	beatAt     time.Time
	beatPeriod time.Duration
}

func newPython(app *application, credentials *credentials) registry {
	client := &python{application: app, credentials: credentials, epoch: "0", idle: make([]*connection, len(nodes))}
	client.nodes.order, client.nodes.health = rand.Perm(len(nodes)), make([]nodeHealth, len(nodes))
	return client
}

func inSeconds(seconds float64) time.Duration { return time.Duration(seconds * float64(time.Second)) }

func (c *python) connect(node int) (*connection, error) {
	c.mutex.Lock()
	idle := c.idle[node]
	c.idle[node] = nil
	c.mutex.Unlock()
	if idle != nil {
		if time.Since(idle.idleSince) < keepAlive {
			return idle, nil
		}
		idle.Close()
	}
	dialer := c.dialer
	dialer.Timeout = connectTimeout
	conn, err := dialer.Dial("tcp", nodes[node])
	if err != nil {
		return nil, err
	}
	if c.tls != nil {
		conn = tls.Client(conn, c.tls)
	}
	return &connection{Conn: conn, node: node, reader: bufio.NewReaderSize(conn, 1024)}, nil
}

func (c *python) release(conn *connection) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if previous := c.idle[conn.node]; previous != nil {
		previous.Close()
	}
	c.idle[conn.node], conn.idleSince = conn, time.Now()
}

// nodeTimeoutMs is the timeout that the client gives the node: a little less than its own.
func nodeTimeoutMs(timeout time.Duration) int {
	seconds := timeout.Seconds()
	return int((seconds - max(0.05, seconds/10, min(0.25, seconds/3))) * 1000)
}

// send writes one request and reads the head of its response. An empty body makes it a GET request.
func (c *python) send(node int, path, headers, body string, timeoutMs int, timeout time.Duration) (*connection, *http.Response, error) {
	conn, err := c.connect(node)
	if err != nil {
		return nil, nil, err
	}
	method := "GET"
	if body != "" {
		method = "POST"
		headers += c.nextTokenHeader() + fmt.Sprintf("Content-Length: %d\r\n", len(body))
	}
	authorization := ""
	if c.token != "" {
		authorization = "authorization: Bearer " + c.token + "\r\n"
	}
	conn.SetDeadline(time.Now().Add(timeout))
	fmt.Fprintf(conn, "%s /artemis/api/%s HTTP/1.1\r\nHost: %s\r\nAccept-Encoding: gzip, deflate\r\nConnection: keep-alive\r\n"+
		"User-Agent: %s\r\nx-artemis-timeout-ms: %d\r\naccept: application/json\r\n%s%s\r\n%s",
		method, path, nodes[node], userAgent, timeoutMs, authorization, headers, body)
	response, err := http.ReadResponse(conn.reader, nil)
	if err != nil {
		conn.Close()
		return nil, nil, err
	}
	if seconds, err := strconv.Atoi(response.Header.Get("retry-after")); err == nil {
		path, _, _ = strings.Cut(path, "?")
		c.nodes.delay(node, path, seconds)
	}
	return conn, response, nil
}

// post makes one attempt at the current node. Its timeout is base, stretched to at most limit.
func (c *python) post(path, headers, body string, base, limit time.Duration) (_ http.Header, content []byte, err error) {
	node := c.nodes.pick(path)
	began, timeout := time.Now(), min(limit, c.timeout.stretch(base))
	defer func() { c.timeout.record(base, time.Since(began), err) }()
	conn, response, err := c.send(node, path, headers, body, nodeTimeoutMs(timeout), timeout)
	if err != nil {
		c.nodes.record(node, err)
		return nil, nil, err
	}
	content, err = io.ReadAll(response.Body)
	if err != nil || response.Close {
		conn.Close()
	} else {
		c.release(conn)
	}
	if err == nil {
		err = refusal(response, content)
	}
	c.nodes.record(node, err)
	if url := response.Header.Get("x-artemis-move-to"); url != "" && err == nil {
		c.nodes.move(node, url)
	}
	return response.Header, content, err
}

const jsonType = "content-type: application/json\r\n"

func (c *python) body(sent int64, fields string) string {
	ip := c.ip()
	return fmt.Sprintf(`{"instances":[{"serviceId":"%s","instanceId":"i%d","regionId":"r","zoneId":"z","ip":"%s","port":8080,`+
		`"url":"http://%s:8080/","status":"up","metadata":{"version":"1.42.0","team":"checkout","sent":"%d"}%s}]}`,
		c.service(), c.id, ip, ip, sent, fields)
}

func (c *python) register(sent int64) error {
	if c.requestID == "" { // all attempts carry the same one
		c.requestID = fmt.Sprintf("%016x%016x", rand.Uint64(), rand.Uint64())
	}
	fields := fmt.Sprintf(`,"leaseTtlMs":%d`, ttl.Milliseconds())
	if c.epoch != "" {
		fields += `,"expectedEpoch":` + c.epoch
	}
	idHeader := "x-artemis-request-id: " + c.requestID + "\r\n"
	headers, content, err := c.post("registry/register.json", jsonType+idHeader, c.body(sent, fields), readTimeout, callTimeout-connectTimeout)
	if err != nil {
		return err
	}
	c.requestID = ""
	if !isSuccess(content) {
		if c.epoch == "" {
			return errors.New("rejected")
		}
		c.epoch = "" // after a conflict the client registers without a condition
		return c.register(sent)
	}
	c.sent, c.epoch = sent, headers.Get("x-artemis-lease-epoch")
	return nil
}

func (c *python) renew() (bool, error) {
	// A renewal has a sixth of the TTL, which its connect and read timeouts share.
	budget := min(5, ttl.Seconds()/6)
	connect, read := min(connectTimeout.Seconds(), 0.3*budget), min(readTimeout.Seconds(), 0.75*budget)
	timeout := inSeconds(read * min(1, budget/(connect+read)))
	sentAt := time.Now()
	headers, content, err := c.post("registry/heartbeat.json", jsonType, c.body(c.sent, `,"expectedEpoch":`+c.epoch), timeout, inSeconds(0.9*budget))
	if err == nil {
		var offsetMs, periodMs time.Duration
		fmt.Sscanf(headers.Get("x-artemis-beat"), "offset=%d, period=%d", &offsetMs, &periodMs)
		c.beatAt, c.beatPeriod = sentAt.Add(offsetMs*time.Millisecond), periodMs*time.Millisecond
	}
	if err == nil && !isSuccess(content) {
		c.epoch = "0"
	}
	return isSuccess(content), err
}

func (c *python) nextRenewal(last time.Time) time.Time {
	interval := inSeconds(ttl.Seconds() / 3 * (0.8 + 0.2*rand.Float64()))
	due := last.Add(interval)
	if c.beatPeriod > 0 && c.beatPeriod <= interval/10 {
		due = due.Add(-(due.Sub(c.beatAt) % c.beatPeriod))
	}
	return due
}

func (c *python) registrationRenews() bool { return true }

// failOver only backs off: the failed attempt has told the selector.
func (c *python) failOver(operation string, failures int, elapsed time.Duration) {
	growth := math.Exp2(float64(failures - 1))
	if operation == "renew" && elapsed > *ttl/24 {
		// The call has no time for another whole attempt, so the lease backs off: less as its expiry comes closer.
		left := (*ttl*2/3 - elapsed).Seconds()
		ceiling := min(ttl.Seconds()/24*growth, ttl.Seconds()/6, max(ttl.Seconds()/24, left/4))
		time.Sleep(inSeconds(ceiling * (1 + rand.Float64()) / 2))
		return
	}
	time.Sleep(inSeconds(rand.Float64() * min(1, 0.1*growth)))
}

// nextTokenHeader tells the node that the client has no replacement for its token.
func (c *python) nextTokenHeader() string {
	if c.token == "" {
		return ""
	}
	return "x-artemis-next-token: none\r\n"
}

// read looks up services, and returns the revision from which to watch them.
func (c *python) read(services ...string) (revision int) {
	body := `{"discoveryConfigs":[{"serviceId":"` + strings.Join(services, `"},{"serviceId":"`) + `"}],"regionId":null,"zoneId":null}`
	retry(c, "lookup", func() error {
		headers, _, err := c.post("discovery/lookup.json?rule=none", "x-artemis-consistency: linearizable\r\nx-artemis-watching: true\r\n"+jsonType, body, readTimeout, callTimeout-connectTimeout)
		revision, _ = strconv.Atoi(headers.Get("x-artemis-revision"))
		return err
	})
	return
}

func (c *python) watch() {
	var services []string
	since, opensAt := math.MaxInt, time.Time{}
	for _, service := range c.watched {
		if !slices.Contains(services, service) {
			services = append(services, service)
			since = min(since, c.read(service))
		}
		if opensAt.IsZero() {
			opensAt = time.Now().Add(watchDelay)
		}
	}
	for failures := 0; ; {
		time.Sleep(time.Until(opensAt))
		opensAt = time.Now().Add(watchDelay)
		node := c.nodes.pick("watch")
		began, err := c.stream(node, services, &since)
		if began {
			failures = 0
		}
		if errors.Is(err, errCompacted) {
			increment("compacted")
			since = c.read(services...)
		} else if err != nil {
			if !began {
				increment("watch refused")
			}
			c.nodes.record(node, err)
			failures++
			c.failOver("watch", failures, 0)
		}
	}
}

var errCompacted = errors.New("compacted")

// stream reads one streamed watch to its end, and advances since. It returns no error if the node sends it elsewhere.
func (c *python) stream(node int, services []string, since *int) (began bool, err error) {
	path := fmt.Sprintf("watch?since=%d&wait=1000&services=%s", *since, strings.Join(services, ","))
	headers := fmt.Sprintf("x-artemis-reloads: true\r\n%sx-artemis-stream: %d\r\n", c.nextTokenHeader(), bookmarkPeriod.Milliseconds())
	conn, response, err := c.send(node, path, headers, "", nodeTimeoutMs(readTimeout), time.Second+readTimeout)
	if err != nil {
		return false, err
	}
	defer conn.Close()
	lines := bufio.NewReaderSize(response.Body, 1024)
	for {
		line, err := lines.ReadBytes('\n')
		if bytes.Contains(line, []byte(`"compacted":true`)) {
			return began, errCompacted
		}
		if !began && len(line) > 0 && refusal(response, line) != nil {
			return false, errors.New("refused")
		}
		if err != nil || !isSuccess(line) {
			return began, errors.New("ended")
		}
		if !began {
			began = true
			c.nodes.record(node, nil)
			increment("watching")
			defer increment("unwatched")
			if url := response.Header.Get("x-artemis-move-to"); url != "" {
				c.nodes.move(node, url)
			}
		}
		observeChanges(line)
		*since, _ = strconv.Atoi(lastRevision(line))
		if _, rest, found := bytes.Cut(line, []byte(`"moveTo":"`)); found {
			url, _, _ := bytes.Cut(rest, []byte(`"`))
			c.nodes.move(node, string(url))
			return true, nil
		}
		conn.SetDeadline(time.Now().Add(bookmarkPeriod + readTimeout))
	}
}
