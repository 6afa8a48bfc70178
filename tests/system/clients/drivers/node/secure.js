// Writes one record over SASL_SSL with kafkajs, reads it back, and prints its value.
// Arguments: bootstrap address, CA file, mechanism, user, password or token, topic.
'use strict'

const fs = require('node:fs')
const { Kafka, logLevel } = require('kafkajs')

async function main(bootstrap, ca, mechanism, username, secret, topic) {
  const kafka = new Kafka({
    brokers: [bootstrap],
    logLevel: logLevel.NOTHING,
    connectionTimeout: 30_000,
    ssl: { ca: fs.readFileSync(ca) },
    sasl: { mechanism, username, password: secret, oauthBearerProvider: async () => ({ value: secret }) },
  })
  const producer = kafka.producer()
  await producer.connect()
  await producer.send({ topic, messages: [{ value: 'hello' }] })
  const consumer = kafka.consumer({ groupId: topic })
  await consumer.subscribe({ topic, fromBeginning: true })
  await consumer.run({
    eachMessage: async ({ message }) => process.stdout.write(`${message.value}\n`, () => process.exit(0)),
  })
}

main(...process.argv.slice(2))
