package main

import (
	"time"

	"github.com/segmentio/kafka-go"

	"sealog/drivers/protocol"
)

// producer buffers records until flush, because a kafka-go write blocks until it is acknowledged.
type producer struct {
	writer  *kafka.Writer
	network *kafka.Transport
	waiting []kafka.Message
}

func openProducer(request *protocol.Request) (protocol.Handle, error) {
	network := transport()
	writer := &kafka.Writer{
		Addr:         kafka.TCP(request.Bootstrap),
		Transport:    network,
		RequiredAcks: kafka.RequireAll,
		Compression:  compressions[request.Compression],
		BatchTimeout: 2 * time.Millisecond,
		// The default number of retries does not outlast a broker restart.
		MaxAttempts: 60,
		// The writer ignores Message.Partition, so WriterData passes the partition to the balancer.
		Balancer: kafka.BalancerFunc(func(message kafka.Message, _ ...int) int { return message.WriterData.(int) }),
	}
	return &producer{writer: writer, network: network}, nil
}

func (p *producer) Call(request *protocol.Request, _ *protocol.Driver) (any, error) {
	switch request.Op {
	case "send":
		message := kafka.Message{
			Topic: request.Topic, Key: request.Key, Value: request.Value, WriterData: int(request.Partition),
		}
		for _, header := range request.Headers {
			message.Headers = append(message.Headers, kafka.Header{Key: header.Name, Value: header.Value})
		}
		p.waiting = append(p.waiting, message)
		return nil, nil
	case "flush":
		ctx, cancel := limited()
		defer cancel()
		messages := p.waiting
		p.waiting = nil
		return nil, p.writer.WriteMessages(ctx, messages...)
	case "close":
		err := p.writer.Close()
		p.network.CloseIdleConnections()
		return nil, err
	}
	return nil, protocol.Unknown(request)
}
