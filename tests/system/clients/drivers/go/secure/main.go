// Writes one record over SASL_SSL with one of the Go clients, reads it back, and prints its value.
//
// Arguments: client, bootstrap address, CA file, mechanism, user, password or token, topic.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/IBM/sarama"
	"github.com/segmentio/kafka-go"
	kafkagosasl "github.com/segmentio/kafka-go/sasl"
	kafkagoplain "github.com/segmentio/kafka-go/sasl/plain"
	kafkagoscram "github.com/segmentio/kafka-go/sasl/scram"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
	xdg "github.com/xdg-go/scram"
)

type settings struct {
	bootstrap, mechanism, user, secret, topic string
	tls                                       *tls.Config
}

var value = []byte("hello")

func main() {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(os.Args[3])))
	s := settings{os.Args[2], os.Args[4], os.Args[5], os.Args[6], os.Args[7], &tls.Config{RootCAs: roots}}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	clients := map[string]func(context.Context, settings) []byte{
		"franz-go": withFranz, "sarama": withSarama, "kafka-go": withKafkaGo,
	}
	fmt.Println(string(clients[os.Args[1]](ctx, s)))
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func withFranz(ctx context.Context, s settings) []byte {
	mechanisms := map[string]sasl.Mechanism{
		"PLAIN":         plain.Auth{User: s.user, Pass: s.secret}.AsMechanism(),
		"SCRAM-SHA-256": scram.Auth{User: s.user, Pass: s.secret}.AsSha256Mechanism(),
		"SCRAM-SHA-512": scram.Auth{User: s.user, Pass: s.secret}.AsSha512Mechanism(),
		"OAUTHBEARER":   oauth.Auth{Token: s.secret}.AsMechanism(),
	}
	client := must(kgo.NewClient(
		kgo.SeedBrokers(s.bootstrap), kgo.DialTLSConfig(s.tls), kgo.SASL(mechanisms[s.mechanism]), kgo.ConsumeTopics(s.topic),
	))
	must(client.ProduceSync(ctx, &kgo.Record{Topic: s.topic, Value: value}).First())
	fetches := client.PollRecords(ctx, 1)
	return must(fetches.Records(), fetches.Err())[0].Value
}

func withKafkaGo(ctx context.Context, s settings) []byte {
	mechanisms := map[string]kafkagosasl.Mechanism{
		"PLAIN":         kafkagoplain.Mechanism{Username: s.user, Password: s.secret},
		"SCRAM-SHA-256": must(kafkagoscram.Mechanism(kafkagoscram.SHA256, s.user, s.secret)),
		"SCRAM-SHA-512": must(kafkagoscram.Mechanism(kafkagoscram.SHA512, s.user, s.secret)),
	}
	dialer := &kafka.Dialer{TLS: s.tls, SASLMechanism: mechanisms[s.mechanism]}
	connection := must(dialer.DialLeader(ctx, "tcp", s.bootstrap, s.topic, 0))
	must(0, connection.SetDeadline(time.Now().Add(time.Minute)))
	must(connection.WriteMessages(kafka.Message{Value: value}))
	return must(connection.ReadMessage(1 << 20)).Value
}

// sarama leaves SCRAM and the source of tokens to the application.
type saramaScram struct {
	*xdg.ClientConversation
	hash xdg.HashGeneratorFcn
}

func (c *saramaScram) Begin(user, password, authzID string) error {
	c.ClientConversation = must(c.hash.NewClient(user, password, authzID)).NewConversation()
	return nil
}

func (s settings) Token() (*sarama.AccessToken, error) {
	return &sarama.AccessToken{Token: s.secret}, nil
}

func withSarama(_ context.Context, s settings) []byte {
	config := sarama.NewConfig()
	config.Producer.Return.Successes = true
	config.Net.TLS.Enable, config.Net.TLS.Config = true, s.tls
	login := &config.Net.SASL
	login.Enable, login.Mechanism = true, sarama.SASLMechanism(s.mechanism)
	login.User, login.Password, login.TokenProvider = s.user, s.secret, s
	hashes := map[string]xdg.HashGeneratorFcn{"SCRAM-SHA-256": xdg.SHA256, "SCRAM-SHA-512": xdg.SHA512}
	login.SCRAMClientGeneratorFunc = func() sarama.SCRAMClient { return &saramaScram{hash: hashes[s.mechanism]} }
	producer := must(sarama.NewSyncProducer([]string{s.bootstrap}, config))
	_, offset, err := producer.SendMessage(&sarama.ProducerMessage{Topic: s.topic, Value: sarama.ByteEncoder(value)})
	consumer := must(sarama.NewConsumer([]string{s.bootstrap}, config))
	return (<-must(consumer.ConsumePartition(s.topic, 0, must(offset, err))).Messages()).Value
}
