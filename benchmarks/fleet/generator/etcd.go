// An etcd client: one gRPC connection with a lease, a keep-alive stream and five watches.
package main

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

type etcd struct {
	*application
	node   int
	conn   *grpc.ClientConn
	lease  int64
	stream pb.Lease_LeaseKeepAliveClient
	mutex  sync.Mutex
}

func (c *etcd) connection() *grpc.ClientConn {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.conn == nil {
		c.conn, _ = grpc.NewClient("passthrough:///"+nodes[c.node], grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithReadBufferSize(1024), grpc.WithWriteBufferSize(1024),
			grpc.WithContextDialer(func(ctx context.Context, to string) (net.Conn, error) { return c.dialer.DialContext(ctx, "tcp", to) }))
	}
	return c.conn
}

func (c *etcd) drop(conn *grpc.ClientConn) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if conn != nil && c.conn == conn {
		conn.Close()
		c.conn = nil
		c.node = anotherNode(c.node)
	}
}

func (c *etcd) failOver(string, int, time.Duration) { c.stream = nil; c.drop(c.conn); backOff() }

func (c *etcd) nextRenewal(last time.Time) time.Time { return last.Add(*ttl / 3) }

// A change is one put. It leaves the lease as it is.
func (c *etcd) registrationRenews() bool { return false }

func (c *etcd) register(sent int64) error {
	ctx, done := context.WithTimeout(context.Background(), requestTimeout)
	defer done()
	if c.lease == 0 {
		granted, err := pb.NewLeaseClient(c.connection()).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: int64(ttl.Seconds())})
		if err != nil {
			return err
		}
		c.lease = granted.ID
	}
	_, err := pb.NewKVClient(c.connection()).Put(ctx, &pb.PutRequest{Key: []byte(fmt.Sprintf("%s/i%d", c.service(), c.id)), Value: []byte(c.instance(sent)), Lease: c.lease})
	if err != nil && strings.Contains(err.Error(), "lease not found") {
		c.lease = 0
	}
	return err
}

func (c *etcd) renew() (alive bool, err error) {
	conn := c.connection()
	timer := time.AfterFunc(requestTimeout, func() { c.drop(conn) })
	defer timer.Stop()
	if c.stream == nil {
		if c.stream, err = pb.NewLeaseClient(conn).LeaseKeepAlive(context.Background()); err != nil {
			return
		}
	}
	if err = c.stream.Send(&pb.LeaseKeepAliveRequest{ID: c.lease}); err != nil {
		return
	}
	response, err := c.stream.Recv()
	if err != nil {
		return
	}
	if response.TTL <= 0 {
		c.lease = 0
	}
	return response.TTL > 0, nil
}

func (c *etcd) watch() {
	for since := int64(0); ; backOff() {
		conn := c.connection()
		stream, err := pb.NewWatchClient(conn).Watch(context.Background())
		if err != nil {
			increment("watch refused")
			c.drop(conn)
			continue
		}
		for _, name := range c.watched {
			stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(name + "/"), RangeEnd: []byte(name + "0"), StartRevision: since}}})
		}
		increment("watching")
		for {
			response, err := stream.Recv()
			if err != nil {
				break
			}
			for _, event := range response.Events {
				observeChanges(event.Kv.Value)
				since = event.Kv.ModRevision + 1
			}
			if since == 0 {
				since = response.Header.Revision + 1
			}
		}
		increment("unwatched")
		c.drop(conn)
	}
}

func newEtcd(app *application, _ *credentials) registry {
	return &etcd{application: app, node: app.id % len(nodes)}
}
