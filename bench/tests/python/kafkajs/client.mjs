// Produces VALUE... to TOPIC, then reads as many records in the group TOPIC and prints their values.
// Usage: node client.mjs READY_FILE TOPIC VALUE...
import { readFileSync } from "node:fs";
import process from "node:process";

import { Kafka } from "kafkajs";

const [readyFile, topic, ...values] = process.argv.slice(2);
const read = (path) => readFileSync(path, "utf8").trim();
const ready = JSON.parse(read(readyFile));
const kafka = new Kafka({
  brokers: [ready.kafka_addr],
  ssl: { ca: read(ready.ca_file) },
  sasl: { mechanism: "plain", username: `${ready.tenant}/${ready.namespace}`, password: read(ready.token_file) },
});

const producer = kafka.producer();
await producer.connect();
await producer.send({ topic, messages: values.map((value) => ({ key: value, value })) });
// One request of 10 MB, to a topic that does not exist yet.
await producer.send({ topic: `${topic}-bulk`, messages: Array(1000).fill({ value: "x".repeat(10_000) }) });
await producer.disconnect();

const consumer = kafka.consumer({ groupId: topic });
await consumer.connect();
await consumer.subscribe({ topic, fromBeginning: true });
const received = [];
await new Promise((resolve, reject) => {
  const eachMessage = async ({ message }) => {
    if (received.push(message.value.toString()) === values.length) resolve();
  };
  consumer.run({ eachMessage }).catch(reject);
});
await consumer.disconnect();
process.stdout.write(`${JSON.stringify(received)}\n`);
