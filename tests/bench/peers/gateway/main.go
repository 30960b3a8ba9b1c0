// Command gateway does crowd's job with NATS JetStream and its official client.
//
// The gateway (gateway.go) responds 200 to a request once the stream has stored it. One worker per
// consumer (worker.go) delivers each message to the API and acknowledges it after a 2xx. They share
// a process, and each connects to the server that leads its stream or consumer, which saves a hop.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"net/http"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	streamName = "REQUESTS"
	subject    = "requests"
	// Message headers that hold the request line. The others are the request's own.
	methodHeader = "Request-Method"
	targetHeader = "Request-Target"
)

func main() {
	listen := flag.String("listen", "", "address for producers")
	admin := flag.String("admin", "", "address for /status, /pause and /resume")
	api := flag.String("api", "", "URL to deliver to")
	consumers := flag.Int("consumers", 1, "number of consumers")
	flag.Parse() // the arguments are the servers, each as NAME=URL

	servers := connect(flag.Args())
	stream := retry(func(ctx context.Context) (jetstream.Stream, error) {
		return servers.leader(nil).CreateOrUpdateStream(ctx, jetstream.StreamConfig{
			Name:     streamName,
			Subjects: []string{subject},
			Storage:  jetstream.FileStorage,
			Replicas: len(servers),
		})
	})
	var workers []*worker
	for n := range *consumers {
		workers = append(workers, startWorker(servers, fmt.Sprint("api", n), *api))
	}
	publisher := servers.leader(retry(func(ctx context.Context) (*jetstream.StreamInfo, error) {
		return stream.Info(ctx)
	}).Cluster)
	go func() { log.Fatal(http.ListenAndServe(*listen, gateway{publisher})) }()
	log.Fatal(http.ListenAndServe(*admin, adminAPI(stream, workers)))
}

// cluster has one connection to each server, by the server's name.
type cluster map[string]jetstream.JetStream

func connect(servers []string) cluster {
	connections := cluster{}
	for _, server := range servers {
		name, url, _ := strings.Cut(server, "=")
		connections[name] = retry(func(context.Context) (jetstream.JetStream, error) {
			connection, err := nats.Connect(url)
			if err != nil {
				return nil, err
			}
			return jetstream.New(connection)
		})
	}
	return connections
}

// leader returns the connection to the leader of a Raft group, or any connection if there is none.
func (c cluster) leader(group *jetstream.ClusterInfo) (connection jetstream.JetStream) {
	if group != nil && c[group.Leader] != nil {
		return c[group.Leader]
	}
	for _, connection = range c {
		break
	}
	return connection
}

// retry repeats a step of the setup while the servers start and elect leaders.
func retry[T any](step func(context.Context) (T, error)) T {
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(100 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		result, err := step(ctx)
		cancel()
		if err == nil {
			return result
		}
		if time.Now().After(deadline) {
			log.Fatal(err)
		}
	}
}

// adminAPI lets the benchmark build a backlog and verify that it was delivered.
func adminAPI(stream jetstream.Stream, workers []*worker) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("POST /pause", func(http.ResponseWriter, *http.Request) {
		for _, worker := range workers {
			worker.pause()
		}
	})
	mux.HandleFunc("POST /resume", func(http.ResponseWriter, *http.Request) {
		for _, worker := range workers {
			worker.resume()
		}
	})
	mux.HandleFunc("GET /status", func(w http.ResponseWriter, r *http.Request) {
		status, err := readStatus(r.Context(), stream, workers)
		if err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		json.NewEncoder(w).Encode(status)
	})
	return mux
}

type status struct {
	Leader  string `json:"leader"`  // of the stream; may be empty on a single server
	Backlog int    `json:"backlog"` // unacknowledged messages, summed over the consumers
}

func readStatus(ctx context.Context, stream jetstream.Stream, workers []*worker) (s status, err error) {
	info, err := stream.Info(ctx)
	if err != nil {
		return s, err
	}
	if info.Cluster != nil {
		s.Leader = info.Cluster.Leader
	}
	for _, worker := range workers {
		info, err := worker.consumer.Info(ctx)
		if err != nil {
			return s, err
		}
		s.Backlog += int(info.NumPending) + info.NumAckPending
	}
	return s, nil
}
