// Applications that only register and send heartbeats, through the APIs of Eureka and Consul. Like the real clients,
// they name no timeout, wait patiently, and keep their connection after an error response.
package main

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"
)

// patientTimeout is the default read timeout of Netflix's Eureka client. Consul's client has none.
const patientTimeout = 8 * time.Second

type foreignClient struct {
	*application
	*credentials
	http http.Client
	node int
}

func newForeignClient(app *application, credentials *credentials) registry {
	transport := &http.Transport{DialContext: app.dialer.DialContext, TLSClientConfig: credentials.tls}
	return &foreignClient{app, credentials, http.Client{Transport: transport, Timeout: patientTimeout}, app.id % len(nodes)}
}

func (c *foreignClient) nextRenewal(last time.Time) time.Time { return last.Add(*ttl / 3) }

func (c *foreignClient) registrationRenews() bool { return false }

func (c *foreignClient) watch() {}

func (c *foreignClient) failOver(string, int, time.Duration) {
	c.node = anotherNode(c.node)
	backOff()
}

// call makes one attempt, and returns false if the registry does not know the instance.
func (c *foreignClient) call(method, path, body string) (bool, error) {
	scheme := "http://"
	if c.tls != nil {
		scheme = "https://"
	}
	request, _ := http.NewRequest(method, scheme+nodes[c.node]+path, strings.NewReader(body))
	request.Header.Set("Content-Type", "application/json")
	if c.token != "" {
		request.Header.Set("Authorization", "Bearer "+c.token)
	}
	response, err := c.http.Do(request)
	if err != nil {
		return false, err
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode >= 300 && response.StatusCode != http.StatusNotFound {
		err = refusal(response, content)
	}
	return response.StatusCode != http.StatusNotFound, err
}

func (c *foreignClient) register(sent int64) (err error) {
	if *kind == "eureka" {
		_, err = c.call("POST", "/eureka/apps/"+c.service(), fmt.Sprintf(
			`{"instance":{"instanceId":"i%d","app":"%s","hostName":"%[3]s","ipAddr":"%[3]s","status":"UP",`+
				`"port":{"$":8080,"@enabled":"true"},"dataCenterInfo":{"name":"MyOwn",`+
				`"@class":"com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"},`+
				`"leaseInfo":{"durationInSecs":%d},"metadata":{"sent":"%d"}}}`,
			c.id, c.service(), c.ip(), int(ttl.Seconds()), sent))
		return
	}
	_, err = c.call("PUT", "/v1/agent/service/register", fmt.Sprintf(
		`{"ID":"i%d","Name":"%s","Address":"%s","Port":8080,"Meta":{"sent":"%d"},"Check":{"TTL":"%s","Status":"passing"}}`,
		c.id, c.service(), c.ip(), sent, *ttl))
	return
}

func (c *foreignClient) renew() (bool, error) {
	if *kind == "eureka" {
		return c.call("PUT", fmt.Sprintf("/eureka/apps/%s/i%d?status=UP", c.service(), c.id), "")
	}
	return c.call("PUT", fmt.Sprintf("/v1/agent/check/pass/service:i%d", c.id), "")
}
