import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.function.BooleanSupplier;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.config.TopicConfig;
import org.apache.kafka.common.errors.*;
import org.apache.kafka.common.record.TimestampType;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Runs one scenario with Kafka's Java client: `Scenarios PROPERTIES_FILE NAME`. Its topic and group have that name. */
public class Scenarios {
    static final Duration POLL = Duration.ofMillis(100);
    static final Properties LOGIN = new Properties();
    static String topic;
    static Admin admin;

    public static void main(String[] arguments) throws Exception {
        LOGIN.load(Files.newBufferedReader(Path.of(arguments[0])));
        topic = arguments[1];
        try (Admin client = Admin.create(LOGIN)) {
            admin = client;
            Scenarios.class.getDeclaredMethod(topic).invoke(null);
        }
        System.out.println("passed");
    }

    static void produceAndConsume() throws Exception {
        create(3, Map.of());
        var sent = new HashMap<String, Future<RecordMetadata>>();
        for (String codec : List.of("none", "gzip", "lz4", "zstd")) {
            try (var producer = producer(Map.of("compression.type", codec))) {
                for (int number = 0; number < 500; number++) {
                    var record = new ProducerRecord<>(topic, null, 1_000L + number, "key-" + number, codec + number);
                    record.headers().add("codec", codec.getBytes());
                    sent.put(record.value(), producer.send(record));
                }
            }
        }
        // The second consumer continues from the offsets that the first has committed.
        for (int count : List.of(700, 1_300)) {
            try (var consumer = consumer(Map.of("max.poll.records", 1))) {
                for (var record : take(consumer, count)) {
                    RecordMetadata ack = sent.remove(record.value()).get();
                    same(ack.partition() + "@" + ack.offset(), record.partition() + "@" + record.offset());
                    String codec = new String(record.headers().lastHeader("codec").value());
                    same(codec + (record.timestamp() - 1_000), record.value());
                }
            }
        }
        same(Map.of(), sent);
    }

    static void groupMembersShareThePartitions() throws Exception {
        create(4, Map.of());
        Map<String, Object> sticky = Map.of("partition.assignment.strategy", CooperativeStickyAssignor.class.getName());
        try (var first = consumer(sticky)) {
            try (var second = consumer(sticky)) {
                until("each member has two partitions", () -> assigned(first) == 2 & assigned(second) == 2);
                var group = admin.describeConsumerGroups(List.of(topic)).all().get().get(topic);
                same(2, group.members().size());
                fails(GroupNotEmptyException.class, admin.deleteConsumerGroups(List.of(topic)).all());
            }
            until("one member has all partitions", () -> assigned(first) == 4);
        }
    }

    static void staticLeaderSeesNewPartitionsAfterItsRestart() throws Exception {
        create(1, Map.of());
        Map<String, Object> settings = Map.of("group.instance.id", "one", "metadata.max.age.ms", 1_000);
        int generation;
        try (var consumer = consumer(settings)) {
            until("it has joined", () -> assigned(consumer) == 1);
            generation = consumer.groupMetadata().generationId();
        }
        try (var consumer = consumer(settings); var producer = producer(Map.of())) {
            until("it has returned", () -> assigned(consumer) == 1);
            same(generation, consumer.groupMetadata().generationId());
            admin.createPartitions(Map.of(topic, NewPartitions.increaseTo(3))).all().get();
            for (int number = 0; number < 30; number++) {
                producer.send(new ProducerRecord<>(topic, number % 3, "key", "value")).get();
            }
            take(consumer, 30);
        }
    }

    static void adminClient() throws Exception {
        create(2, Map.of("retention.ms", "3600000"));
        same(1, admin.describeCluster().nodes().get().size());
        same(true, admin.listTopics().names().get().contains(topic));
        same(2, admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic).partitions().size());
        fails(TopicExistsException.class, admin.createTopics(List.of(new NewTopic(topic, 1, (short) 1))).all());
        var internal = new NewTopic("__consumer_offsets", 1, (short) 1);
        fails(InvalidTopicException.class, admin.createTopics(List.of(internal)).all());

        var resource = new ConfigResource(ConfigResource.Type.TOPIC, topic);
        var change = new AlterConfigOp(new ConfigEntry("retention.ms", "7200000"), AlterConfigOp.OpType.SET);
        admin.incrementalAlterConfigs(Map.of(resource, List.of(change))).all().get();
        var options = new DescribeConfigsOptions().includeSynonyms(true);
        var entry = admin.describeConfigs(List.of(resource), options).all().get().get(resource).get("retention.ms");
        same(List.of("7200000", "-1"), entry.synonyms().stream().map(ConfigEntry.ConfigSynonym::value).toList());

        var partition = new TopicPartition(topic, 0);
        long offset = send(Map.of(), List.of(record("k", 1), record("k", 2))).get(1).get().offset();
        admin.deleteRecords(Map.of(partition, RecordsToDelete.beforeOffset(offset))).all().get();
        same(offset, find(OffsetSpec.earliest()).offset());
        same(offset + 1, find(OffsetSpec.latest()).offset());

        var offsets = Map.of(partition, new OffsetAndMetadata(offset, "note"));
        admin.alterConsumerGroupOffsets(topic, offsets).all().get();
        same(offsets, admin.listConsumerGroupOffsets(topic).partitionsToOffsetAndMetadata().get());
        same(true, admin.listGroups().all().get().stream().anyMatch(group -> group.groupId().equals(topic)));
        admin.deleteConsumerGroups(List.of(topic)).all().get();
        admin.deleteTopics(List.of(topic)).all().get();
        same(false, admin.listTopics().names().get().contains(topic));
    }

    /** Resetting a config fails only if the broker does not know its name. */
    static void everyTopicConfigIsKnown() throws Exception {
        create(1, Map.of());
        var resets = new ArrayList<AlterConfigOp>();
        for (var field : TopicConfig.class.getFields()) {
            if (field.getName().endsWith("_CONFIG")) {
                resets.add(new AlterConfigOp(new ConfigEntry((String) field.get(null), ""), AlterConfigOp.OpType.DELETE));
            }
        }
        same(true, resets.size() > 30);
        admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.TOPIC, topic), resets)).all().get();
    }

    static void onlyInvalidRecordsAreReportedAsInvalid() throws Exception {
        create(1, Map.of("cleanup.policy", "compact", "message.timestamp.after.max.ms", "3600000"));
        var records = new ArrayList<ProducerRecord<String, String>>();
        for (int number = 0; number < 100; number++) {
            records.add(record(number % 10 == 0 ? null : "key", 1));
        }
        var results = send(Map.of(), records);
        for (int number = 0; number < 100; number++) {
            fails(number % 10 == 0 ? InvalidRecordException.class : KafkaException.class, results.get(number));
        }
        results = send(Map.of(), List.of(record("key", 1), record("key", System.currentTimeMillis() + 7_200_000)));
        fails(KafkaException.class, results.get(0));
        fails(InvalidTimestampException.class, results.get(1));
    }

    static void producerContinuesAfterARecordThatIsTooLarge() throws Exception {
        create(1, Map.of("max.message.bytes", "20000"));
        try (var producer = producer(Map.of()); var consumer = consumer(Map.of())) {
            for (String value : List.of("first", "second")) {
                fails(RecordTooLargeException.class, producer.send(new ProducerRecord<>(topic, "x".repeat(30_000))));
                producer.send(new ProducerRecord<>(topic, value)).get();
                same(value, take(consumer, 1).get(0).value());
            }
        }
    }

    static void batchOfManyRecords() throws Exception {
        create(1, Map.of());
        var records = Collections.nCopies(150_000, new ProducerRecord<String, String>(topic, "7"));
        var acks = send(Map.of("compression.type", "lz4", "batch.size", 1_000_000), records);
        for (int index = 0; index < acks.size(); index++) {
            same((long) index, acks.get(index).get().offset());
        }
        try (var consumer = consumer(Map.of())) {
            take(consumer, records.size());
        }
    }

    static void highestZstdLevel() throws Exception {
        create(1, Map.of());
        var records = Collections.nCopies(100, record("key", 1));
        send(Map.of("compression.type", "zstd", "compression.zstd.level", 22), records).get(0).get();
        try (var consumer = consumer(Map.of())) {
            take(consumer, records.size());
        }
    }

    static void codecOfTheTopic() throws Exception {
        for (String codec : List.of("gzip", "lz4", "zstd")) {
            topic = "codecOfTheTopic-" + codec;
            create(1, Map.of("compression.type", codec));
            send(Map.of(), Collections.nCopies(500, record("key", 1))).get(0).get();
            try (var consumer = consumer(Map.of())) {
                same("value", take(consumer, 500).get(0).value());
            }
        }
    }

    static void appendTime() throws Exception {
        create(1, Map.of("message.timestamp.type", "LogAppendTime"));
        long began = System.currentTimeMillis();
        var acks = new ArrayList<Future<RecordMetadata>>();
        for (String codec : List.of("none", "zstd")) {
            acks.addAll(send(Map.of("compression.type", codec), Collections.nCopies(50, record("key", 1))));
        }
        try (var consumer = consumer(Map.of())) {
            var records = take(consumer, acks.size());
            for (int index = 0; index < acks.size(); index++) {
                same(TimestampType.LOG_APPEND_TIME, records.get(index).timestampType());
                same(acks.get(index).get().timestamp(), records.get(index).timestamp());
            }
        }
        RecordMetadata first = acks.get(0).get(), newest = acks.get(50).get();
        same(true, Math.abs(first.timestamp() - began) < 60_000);
        for (var spec : List.of(OffsetSpec.forTimestamp(first.timestamp() + 1), OffsetSpec.maxTimestamp())) {
            same(List.of(newest.offset(), newest.timestamp()), List.of(find(spec).offset(), find(spec).timestamp()));
        }
    }

    static void transactionsAreRefused() {
        try (var producer = producer(Map.of("transactional.id", topic))) {
            producer.initTransactions();
        } catch (TransactionalIdAuthorizationException expected) {
            return;
        }
        throw new AssertionError("transactions were accepted");
    }

    static void create(int partitions, Map<String, String> configs) throws Exception {
        admin.createTopics(List.of(new NewTopic(topic, partitions, (short) 1).configs(configs))).all().get();
    }

    static Properties settings(Map<String, Object> defaults, Map<String, Object> overrides) {
        var all = new Properties();
        List.of(LOGIN, defaults, overrides).forEach(all::putAll);
        return all;
    }

    static KafkaProducer<String, String> producer(Map<String, Object> overrides) {
        return new KafkaProducer<>(settings(Map.of(), overrides), new StringSerializer(), new StringSerializer());
    }

    static KafkaConsumer<String, String> consumer(Map<String, Object> overrides) {
        var all = settings(Map.of("group.id", topic, "auto.offset.reset", "earliest"), overrides);
        var consumer = new KafkaConsumer<>(all, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        return consumer;
    }

    static ProducerRecord<String, String> record(String key, long timestamp) {
        return new ProducerRecord<>(topic, 0, timestamp, key, "value");
    }

    /** Sends the records in one batch. */
    static List<Future<RecordMetadata>> send(Map<String, Object> overrides, List<ProducerRecord<String, String>> batch) {
        var lingering = new HashMap<>(overrides);
        lingering.put("linger.ms", 60_000);
        try (var producer = producer(lingering)) {
            var results = batch.stream().map(producer::send).toList();
            producer.flush();
            return results;
        }
    }

    static List<ConsumerRecord<String, String>> take(KafkaConsumer<String, String> consumer, int count) {
        var records = new ArrayList<ConsumerRecord<String, String>>();
        until(count + " records arrive", () -> {
            consumer.poll(POLL).forEach(records::add);
            return records.size() >= count;
        });
        same(count, records.size());
        return records;
    }

    static int assigned(KafkaConsumer<String, String> consumer) {
        consumer.poll(POLL);
        return consumer.assignment().size();
    }

    static ListOffsetsResult.ListOffsetsResultInfo find(OffsetSpec spec) throws Exception {
        var partition = new TopicPartition(topic, 0);
        return admin.listOffsets(Map.of(partition, spec)).partitionResult(partition).get();
    }

    static void until(String what, BooleanSupplier condition) {
        long deadline = System.nanoTime() + Duration.ofSeconds(60).toNanos();
        while (!condition.getAsBoolean()) {
            if (System.nanoTime() > deadline) {
                throw new AssertionError("timed out waiting until " + what);
            }
        }
    }

    static void same(Object expected, Object actual) {
        if (!expected.equals(actual)) {
            throw new AssertionError("expected " + expected + ", got " + actual);
        }
    }

    /** Expects exactly this class of error. */
    static void fails(Class<?> expected, Future<?> result) throws InterruptedException {
        try {
            throw new AssertionError("expected " + expected + ", got " + result.get());
        } catch (ExecutionException failure) {
            if (failure.getCause().getClass() != expected) {
                throw new AssertionError("expected " + expected, failure.getCause());
            }
        }
    }
}
