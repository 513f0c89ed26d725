// An open-loop fleet of applications. Each has its own loopback address and connections, keeps one lease, and watches
// five services of ten instances. Prints one JSON line per second, with the counters and latencies (ms) of that second.
package main

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand"
	"net"
	"net/netip"
	"os"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

const requestTimeout = 3 * time.Second

var (
	system    = flag.String("system", "artemis", "artemis or etcd")
	kind      = flag.String("client", "python", "for artemis: python (the default Python client), websocket (a minimal one), eureka or consul")
	tokenFile = flag.String("tokens", "", "file with a token for each application, instead of ARTEMIS_TOKEN")
	caFile    = flag.String("ca", "", "PEM file of the nodes' CA; enables TLS")
	count     = flag.Int("n", 1000, "applications in this process")
	first     = flag.Int("first", 0, "number of the first application")
	total     = flag.Int("total", 1000, "applications in all processes")
	list      = flag.String("nodes", "", "127.0.0.1:port,...")
	ttl       = flag.Duration("ttl", 20*time.Second, "lease TTL; renewed after about a third of it")
	ramp      = flag.Duration("ramp", 20*time.Second, "time within which all applications arrive")
	life      = flag.Duration("life", 300*time.Second, "mean time between two changes of one application")
	seconds   = flag.Int("seconds", 60, "duration of the run")
	lookups   = flag.Int("lookups", 0, "linearizable lookups per second, by further Python clients")
	nodes     []string

	statistics sync.Mutex
	counts     = map[string]int{}
	times      = map[string][]float64{}
)

func increment(counter string) {
	statistics.Lock()
	defer statistics.Unlock()
	counts[counter]++
}

func observe(operation string, since time.Time) {
	ms := float64(time.Since(since).Microseconds()/100) / 10
	statistics.Lock()
	defer statistics.Unlock()
	times[operation] = append(times[operation], ms)
}

// observeChanges records the delay of each change in a watch message. Its metadata has the time at which it was sent.
func observeChanges(message []byte) {
	for {
		_, rest, found := bytes.Cut(message, []byte(`"sent":"`))
		if !found {
			return
		}
		sent, rest, _ := bytes.Cut(rest, []byte(`"`))
		if ns, _ := strconv.ParseInt(string(sent), 10, 64); ns > 0 {
			observe("change", time.Unix(0, ns))
		}
		message = rest
	}
}

// bindWithoutPort sets IP_BIND_ADDRESS_NO_PORT. Without it, the kernel's search for a free port takes most of the CPU.
func bindWithoutPort(_, _ string, conn syscall.RawConn) error {
	return conn.Control(func(fd uintptr) { syscall.SetsockoptInt(int(fd), syscall.IPPROTO_IP, 24, 1) })
}

func backOff() { time.Sleep(time.Duration(100+rand.Intn(900)) * time.Millisecond) }

func anotherNode(node int) int { return (node + 1 + rand.Intn(len(nodes)-1)) % len(nodes) }

// registry is the client of one application.
type registry interface {
	register(sent int64) error
	renew() (alive bool, err error)
	// nextRenewal is when to renew a lease whose last renewal or registration began at last.
	nextRenewal(last time.Time) time.Time
	// registrationRenews tells whether the next renewal is due an interval after a change.
	registrationRenews() bool
	// failOver prepares another attempt after this many failed ones, which took elapsed in all, and backs off.
	failOver(operation string, failures int, elapsed time.Duration)
	watch()
}

type application struct {
	id      int
	dialer  net.Dialer
	watched []string
}

func newApplication(id int) *application {
	local := &net.TCPAddr{IP: net.IPv4(127, 1, byte(id/250), byte(1+id%250))}
	app := &application{id: id, dialer: net.Dialer{Timeout: requestTimeout, KeepAlive: -1, Control: bindWithoutPort, LocalAddr: local}}
	for _, step := range []int{1, 7, 13, 29, 53} {
		app.watched = append(app.watched, fmt.Sprintf("svc-%d", (id/10+step)%(*total/10)))
	}
	return app
}

func (app *application) service() string { return fmt.Sprintf("svc-%d", app.id/10) }

func (app *application) ip() string { return fmt.Sprintf("10.0.%d.%d", app.id/250, app.id%250) }

func (app *application) key() string {
	return fmt.Sprintf(`"region_id":"r","zone_id":"z","service_id":"%s","instance_id":"i%d"`, app.service(), app.id)
}

func (app *application) instance(sent int64) string {
	ip := app.ip()
	return fmt.Sprintf(`{%s,"ip":"%s","port":8080,"url":"http://%s:8080/","status":"up","lease_ttl_ms":%d,`+
		`"metadata":{"version":"1.42.0","team":"checkout","sent":"%d"}}`, app.key(), ip, ip, ttl.Milliseconds(), sent)
}

// retry repeats an operation at other nodes until it succeeds, and records the time of all its attempts.
func retry(client registry, operation string, attempt func() error) {
	began := time.Now()
	for failures := 1; attempt() != nil; failures++ {
		increment("failed")
		client.failOver(operation, failures, time.Since(began))
	}
	observe(operation, began)
}

// keepRegistered renews the lease of a registered application. Its changes come at random times of their own.
func keepRegistered(client registry, registeredAt time.Time) {
	register := func(sent int64) { retry(client, "register", func() error { return client.register(sent) }) }
	nextChange := func() time.Time { return time.Now().Add(time.Duration(rand.ExpFloat64() * float64(*life))) }
	renewAt, changeAt := client.nextRenewal(registeredAt), nextChange()
	for {
		if changeAt.Before(renewAt) {
			time.Sleep(time.Until(changeAt))
			began := time.Now()
			register(began.UnixNano())
			changeAt = nextChange()
			if client.registrationRenews() {
				renewAt = client.nextRenewal(began)
			}
			continue
		}
		time.Sleep(time.Until(renewAt))
		var alive bool
		var began time.Time
		retry(client, "renew", func() (err error) { began = time.Now(); alive, err = client.renew(); return })
		if !alive {
			increment("lost")
			register(0)
		}
		renewAt = client.nextRenewal(began)
	}
}

// lookUp makes one lookup per second on average, at random times.
func lookUp(client *python) {
	for {
		time.Sleep(inSeconds(rand.ExpFloat64()))
		client.read(client.watched[0])
	}
}

func main() {
	flag.Parse()
	nodes = strings.Split(*list, ",")
	for _, node := range nodes {
		if address, err := netip.ParseAddrPort(node); err != nil || !address.Addr().IsLoopback() {
			log.Fatalf("-nodes: %q is not a loopback address with a port", node)
		}
	}
	credentials, newClient := loadCredentials(*caFile, os.Getenv("ARTEMIS_TOKEN")), newPython
	if *kind == "websocket" {
		newClient = newSocketClient
	} else if *kind == "eureka" || *kind == "consul" {
		newClient = newForeignClient
	} else if *kind != "python" {
		log.Fatalf("-client: must be python, websocket, eureka or consul, not %q", *kind)
	}
	if *system == "etcd" {
		newClient = newEtcd
	}
	var tokens []string
	if *tokenFile != "" {
		text, err := os.ReadFile(*tokenFile)
		if tokens = strings.Fields(string(text)); len(tokens) < *first+*count {
			log.Fatalf("-tokens: must have a line for each application: %v", err)
		}
	}
	for id := *first; id < *first+*count; id++ {
		own := *credentials
		if tokens != nil {
			own.token = tokens[id]
		}
		go func() {
			time.Sleep(time.Duration(rand.Int63n(int64(*ramp))))
			client := newClient(newApplication(id), &own)
			var began time.Time
			retry(client, "register", func() error { began = time.Now(); return client.register(0) })
			increment("arrived")
			go client.watch()
			keepRegistered(client, began)
		}()
	}
	for id := range *lookups {
		go lookUp(newPython(newApplication(id), credentials).(*python))
	}
	out, tick := json.NewEncoder(os.Stdout), time.NewTicker(time.Second)
	for second := 1; second <= *seconds; second++ {
		<-tick.C
		statistics.Lock()
		line := map[string]any{"second": second, "counts": counts, "times": times}
		counts, times = map[string]int{}, map[string][]float64{}
		statistics.Unlock()
		out.Encode(line)
	}
}
