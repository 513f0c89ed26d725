// Calls a gRPC target, with the arguments and output of tests/support/grpc_caller.py.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	_ "google.golang.org/grpc/xds"
	"google.golang.org/protobuf/types/known/emptypb"
)

// call makes concurrent calls, and returns whether all have succeeded.
func call(connection *grpc.ClientConn, name, method string, count int) bool {
	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(context.Background(), "caller", name), time.Minute)
	defer cancel()
	results := make(chan error)
	for range count {
		go func() { results <- connection.Invoke(ctx, "/Orders/"+method, &emptypb.Empty{}, &emptypb.Empty{}) }()
	}
	succeeded := true
	for range count {
		if err := <-results; err != nil {
			fmt.Printf("call failed: %s %d %q\n", method, status.Code(err), err)
			succeeded = false
		}
	}
	return succeeded
}

func main() {
	target, name := os.Args[1], os.Args[2]
	options := []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}
	var bursts []string
	if len(os.Args) > 3 {
		options = append(options, grpc.WithDefaultServiceConfig(os.Args[3]))
		bursts = os.Args[4:]
	}
	connection, err := grpc.NewClient(target, options...)
	if err != nil {
		log.Fatal(err)
	}
	for _, burst := range bursts {
		method, text, _ := strings.Cut(burst, "=")
		count, _ := strconv.Atoi(text)
		call(connection, name, method, count)
	}
	for end := time.Now().Add(15 * time.Minute); bursts == nil && time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		if !call(connection, name, "Count", 1) {
			time.Sleep(100 * time.Millisecond)
		}
	}
}
