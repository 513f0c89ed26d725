// Holds xDS streams to the service "orders", each on its own connection: xds_driver ADDRESS STREAMS.
//
// Like a gRPC channel, each subscribes to a listener, a cluster and its endpoints, and acknowledges every response.
// Once all streams have received the same number of endpoints, it prints that number and the Unix time in nanoseconds.
// It exits when its standard input is closed.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"sync"
	"time"

	core "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpoint "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	discovery "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const endpointsType = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"

var types = []string{
	"type.googleapis.com/envoy.config.listener.v3.Listener",
	"type.googleapis.com/envoy.config.cluster.v3.Cluster",
	endpointsType,
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func follow(address string, onEndpoints func(count int)) {
	connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(err)
	client := discovery.NewAggregatedDiscoveryServiceClient(connection)
	stream, err := client.StreamAggregatedResources(context.Background())
	check(err)
	names := []string{"orders"}
	node := &core.Node{Id: "driver", UserAgentName: "gRPC Go"}
	for _, kind := range types {
		check(stream.Send(&discovery.DiscoveryRequest{Node: node, TypeUrl: kind, ResourceNames: names}))
	}
	for {
		response, err := stream.Recv()
		check(err)
		if response.TypeUrl == endpointsType {
			var assignment endpoint.ClusterLoadAssignment
			check(response.Resources[0].UnmarshalTo(&assignment))
			count := 0
			for _, locality := range assignment.Endpoints {
				count += len(locality.LbEndpoints)
			}
			onEndpoints(count)
		}
		check(stream.Send(&discovery.DiscoveryRequest{
			TypeUrl: response.TypeUrl, ResourceNames: names, VersionInfo: response.VersionInfo, ResponseNonce: response.Nonce,
		}))
	}
}

func main() {
	streams, err := strconv.Atoi(os.Args[2])
	check(err)
	var mutex sync.Mutex
	arrivals := map[int]int{}
	for range streams {
		go follow(os.Args[1], func(count int) {
			mutex.Lock()
			defer mutex.Unlock()
			arrivals[count]++
			if arrivals[count] == streams {
				delete(arrivals, count)
				fmt.Println(count, time.Now().UnixNano())
			}
		})
	}
	_, err = io.Copy(io.Discard, os.Stdin)
	check(err)
}
