// Calls a gRPC target at a steady rate, like tests/support/grpc_caller.py: grpc_go TARGET NAME.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	_ "google.golang.org/grpc/xds"
	"google.golang.org/protobuf/types/known/emptypb"
)

func main() {
	connection, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	named := metadata.AppendToOutgoingContext(context.Background(), "caller", os.Args[2])
	for end := time.Now().Add(15 * time.Minute); time.Now().Before(end); time.Sleep(5 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(named, 30*time.Second)
		if err := connection.Invoke(ctx, "/Orders/Count", &emptypb.Empty{}, &emptypb.Empty{}); err != nil {
			fmt.Printf("call failed: %q\n", err)
			time.Sleep(100 * time.Millisecond)
		}
		cancel()
	}
}
