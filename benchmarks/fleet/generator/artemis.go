// What both clients of Artemis share.
package main

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"regexp"
	"strings"
)

var digits = regexp.MustCompile(`\d+`)

type credentials struct {
	tls   *tls.Config
	token string
}

func loadCredentials(caFile, token string) *credentials {
	var config *tls.Config
	if caFile != "" {
		pem, err := os.ReadFile(caFile)
		// Like Python's OpenSSL, send a request as one record. Go would split the first ones after 1,200 bytes.
		config = &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "127.0.0.1", DynamicRecordSizingDisabled: true}
		if err != nil || !config.RootCAs.AppendCertsFromPEM(pem) {
			log.Fatalf("-ca: cannot read a certificate from %s: %v", caFile, err)
		}
	}
	return &credentials{config, token}
}

func isSuccess(content []byte) bool { return bytes.Contains(content, []byte(`"status":"success"`)) }

// refusal counts a request that failed as a whole, by its reason.
func refusal(response *http.Response, content []byte) error {
	if response.StatusCode == 200 && !bytes.Contains(content, []byte(`"status":"fail"`)) {
		return nil
	}
	reason := content[max(0, bytes.Index(content, []byte("message"))):]
	increment(fmt.Sprintf("error %d %.150s", response.StatusCode, digits.ReplaceAll(reason, []byte("N"))))
	return errors.New("refused")
}

// lastRevision returns the revision from which to resume after a watch message, or "".
func lastRevision(message []byte) string {
	at := bytes.LastIndex(message, []byte(`"revision":`))
	if at < 0 {
		return ""
	}
	return string(digits.Find(message[at:]))
}

// nodeAt returns the node with this URL, or any node but the one that is left.
func nodeAt(url string, left int) int {
	for node, address := range nodes {
		if node != left && strings.HasSuffix(strings.TrimRight(url, "/"), "//"+address) {
			return node
		}
	}
	return anotherNode(left)
}
