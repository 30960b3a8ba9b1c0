package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

const (
	concurrency = 32 // crowd's default for a consumer
	pullBatch   = 1000
	// Far above the default of 1,000, so that delivery never waits for acknowledgements to replicate.
	maxAckPending = 20000
	timeout       = 30 * time.Second
)

// worker delivers the messages of one durable pull consumer, on keep-alive connections.
type worker struct {
	consumer jetstream.Consumer
	pulling  jetstream.ConsumeContext // nil while paused
	messages chan jetstream.Msg
	api      string
	client   http.RoundTripper
}

func startWorker(servers cluster, name, api string) *worker {
	created := retry(func(ctx context.Context) (jetstream.Consumer, error) {
		return servers.leader(nil).CreateOrUpdateConsumer(ctx, streamName, jetstream.ConsumerConfig{
			Durable:       name,
			AckPolicy:     jetstream.AckExplicitPolicy,
			MaxAckPending: maxAckPending,
		})
	})
	w := &worker{
		consumer: retry(func(ctx context.Context) (jetstream.Consumer, error) {
			return servers.leader(created.CachedInfo().Cluster).Consumer(ctx, streamName, name)
		}),
		messages: make(chan jetstream.Msg, concurrency),
		api:      api,
		client:   &http.Transport{MaxIdleConnsPerHost: concurrency, ResponseHeaderTimeout: timeout},
	}
	for range concurrency {
		go w.run()
	}
	w.resume()
	return w
}

func (w *worker) resume() {
	if w.pulling == nil {
		w.pulling = retry(func(context.Context) (jetstream.ConsumeContext, error) {
			enqueue := func(message jetstream.Msg) { w.messages <- message }
			return w.consumer.Consume(enqueue, jetstream.PullMaxMessages(pullBatch))
		})
	}
}

func (w *worker) pause() {
	if w.pulling != nil {
		w.pulling.Drain()
		<-w.pulling.Closed()
		w.pulling = nil
	}
}

func (w *worker) run() {
	for message := range w.messages {
		err := w.deliver(message)
		if err == nil {
			err = message.Ack() // does not wait for the server
		}
		if err != nil {
			log.Print(err) // the server redelivers an unacknowledged message
		}
	}
}

func (w *worker) deliver(message jetstream.Msg) error {
	header := http.Header(message.Headers())
	method, url := header.Get(methodHeader), w.api+header.Get(targetHeader)
	request, err := http.NewRequest(method, url, bytes.NewReader(message.Data()))
	if err != nil {
		return err
	}
	header.Del(methodHeader)
	header.Del(targetHeader)
	request.Header = header
	response, err := w.client.RoundTrip(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if _, err := io.Copy(io.Discard, response.Body); err != nil {
		return err
	}
	if response.StatusCode/100 != 2 {
		return fmt.Errorf("the API responded %s", response.Status)
	}
	return nil
}
