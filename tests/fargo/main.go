// Runs the life of one instance through fargo, and prints what fargo sees after each step as a line of JSON.
//
// Usage: fargo URL xml|json. It waits for a line of input after each step.
package main

import (
	"bufio"
	"encoding/json"
	"log"
	"os"

	"github.com/hudl/fargo"
)

func main() {
	connection := fargo.NewConn(os.Args[1])
	connection.UseJson = os.Args[2] == "json"
	instance := &fargo.Instance{
		App:            "GOPHER",
		HostName:       "localhost",
		IPAddr:         "127.0.0.1",
		Port:           9090,
		PortEnabled:    true,
		VipAddress:     "gopher",
		Status:         fargo.STARTING,
		DataCenterInfo: fargo.DataCenterInfo{Name: fargo.MyOwn},
	}
	input := bufio.NewScanner(os.Stdin)
	step := func(name string, err error) {
		check(name, err)
		check(name, json.NewEncoder(os.Stdout).Encode(map[string]any{"step": name, "sees": seen(&connection)}))
		input.Scan()
	}
	step("register", connection.RegisterInstance(instance))
	step("up", connection.UpdateInstanceStatus(instance, fargo.UP))
	step("heartbeat", connection.HeartBeatInstance(instance))
	step("metadata", connection.AddMetadataString(instance, "color", "blue"))
	step("drain", connection.UpdateInstanceStatus(instance, fargo.OUTOFSERVICE))
	step("deregister", connection.DeregisterInstance(instance))
}

func seen(connection *fargo.EurekaConnection) map[string]any {
	applications, err := connection.GetApps()
	check("list", err)
	result := map[string]any{}
	for name, application := range applications {
		for _, each := range application.Instances {
			color, _ := each.Metadata.GetString("color")
			result[name] = []any{each.HostName, each.Port, each.Status, each.LeaseInfo.DurationInSecs, color}
		}
	}
	return result
}

func check(step string, err error) {
	if err != nil {
		log.Fatalf("%s: %v", step, err)
	}
}
