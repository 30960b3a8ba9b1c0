package main

import (
	"io"
	"net/http"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const maxBodyBytes = 1 << 20 // the server's default max_payload

// gateway stores the method, target, headers and body of each request. Every request has its own
// goroutine, so publications overlap on the shared connection.
type gateway struct {
	publisher jetstream.JetStream
}

func (g gateway) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxBodyBytes))
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	r.Header.Del("Connection")
	r.Header.Set(methodHeader, r.Method)
	r.Header.Set(targetHeader, r.RequestURI)
	message := &nats.Msg{Subject: subject, Header: nats.Header(r.Header), Data: body}
	if _, err := g.publisher.PublishMsg(r.Context(), message); err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	io.WriteString(w, `{"status": "OK"}`)
}
