// A driver for segmentio's kafka-go.
package main

import (
	"context"
	"time"

	"github.com/segmentio/kafka-go"

	"sealog/drivers/protocol"
)

func main() {
	protocol.Serve(protocol.Client{
		Open: map[string]func(*protocol.Request) (protocol.Handle, error){
			"producer": openProducer,
			"consumer": openConsumer,
		},
		Fenced: func(error) bool { return false },
	})
}

func limited() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), protocol.CallTimeout)
}

// transport creates one transport per handle, because the shared one takes seconds to notice a new topic.
// kafka-go also uses MetadataTTL as the timeout of its Metadata requests, so it has to allow for a busy machine.
func transport() *kafka.Transport { return &kafka.Transport{MetadataTTL: 2 * time.Second} }

var compressions = map[string]kafka.Compression{
	"none":   0,
	"gzip":   kafka.Gzip,
	"snappy": kafka.Snappy,
	"lz4":    kafka.Lz4,
	"zstd":   kafka.Zstd,
}
