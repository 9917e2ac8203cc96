// Scenarios for kafkajs. It prints what scenarios.py describes.

const { CompressionCodecs, CompressionTypes, ConfigResourceTypes, Kafka, Partitioners, logLevel } = require('kafkajs');
const lz4 = require('lz4js');
const { ZstdCodec } = require('zstd-codec');

const BROKER = process.env.BROKER;
const OFFERED = new Set((process.env.OFFERED || '').split(' ').map(Number));
const ADD_PARTITIONS_TO_TXN = 24;
const SECONDS = 30;

process.env.KAFKAJS_NO_PARTITIONER_WARNING = '1';
const kafka = new Kafka({ clientId: 'interop', brokers: [BROKER], logLevel: logLevel.NOTHING, retry: { retries: 3 } });
const admin = kafka.admin();
const unique = (what) => `kafkajs-${what}-${Math.random().toString(36).slice(2)}`;
const sleep = (ms) => new Promise((done) => setTimeout(done, ms));

function expect(got, wanted, what) {
  const [left, right] = [JSON.stringify(got), JSON.stringify(wanted)];
  if (left !== right) throw new Error(`${what}: ${left.slice(0, 120)} and not ${right.slice(0, 120)}`);
}

async function until(condition, what) {
  for (const end = Date.now() + 20000; !(await condition()); await sleep(20)) {
    if (Date.now() > end) throw new Error(`not within 20 s: ${what}`);
  }
}

async function scenario(name, body, needs = []) {
  const words = process.argv.slice(2);
  if (words.length && !words.some((word) => name.includes(word))) return;
  const missing = needs.find((key) => !OFFERED.has(key));
  if (missing) return console.log(`skipped ${name} the broker does not offer API ${missing}`);
  let timer;
  const late = new Promise(
    (_, no) => (timer = setTimeout(() => no(new Error(`not done after ${SECONDS} s`)), SECONDS * 1000)),
  );
  const since = Date.now();
  try {
    await Promise.race([body(), late]);
    console.log(`ok ${name}`);
  } catch (error) {
    console.log(`FAILED ${name} ${error.name}: ${error.message}`.replace(/\s+/g, ' ').slice(0, 300));
  }
  clearTimeout(timer);
  console.error(`${name}: ${(Date.now() - since) / 1000} s`);
}

async function create(what, numPartitions = 1, configs = {}) {
  const topic = unique(what);
  const configEntries = Object.entries(configs).map(([name, value]) => ({ name, value }));
  await admin.createTopics({ topics: [{ topic, numPartitions, replicationFactor: 1, configEntries }] });
  return topic;
}

async function withProducer(settings, use) {
  const producer = kafka.producer({ createPartitioner: Partitioners.DefaultPartitioner, ...settings });
  await producer.connect();
  try {
    return await use(producer);
  } finally {
    await producer.disconnect();
  }
}

const produce = (topic, messages, more = {}) =>
  withProducer({}, (producer) => producer.send({ topic, messages, ...more }));

async function read(topic, count, settings = {}) {
  const messages = [];
  const consumer = kafka.consumer({ groupId: unique('read'), maxWaitTimeInMs: 100, ...settings });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  await consumer.run({ eachMessage: async ({ message }) => void messages.push(message) });
  try {
    await until(() => messages.length >= count, `${count} records`);
  } finally {
    await consumer.disconnect();
  }
  return messages;
}

const text = (value) => (value === null || value === undefined ? null : value.toString());
const plain = (count) => Array.from({ length: count }, (_, n) => ({ key: `k${n}`, value: `v${n} `.repeat(50) }));

async function compression(codec) {
  const topic = await create(codec);
  await produce(topic, plain(300), { compression: CompressionTypes[codec.toUpperCase()] });
  const got = (await read(topic, 300)).map(({ key, value }) => ({ key: text(key), value: text(value) }));
  expect(got, plain(300), 'records');
}

async function headers() {
  const topic = await create('headers');
  await produce(topic, [{ value: 'v', headers: { a: ['1', '2', '1'], b: '', c: 'c' } }]);
  const [{ headers: got }] = await read(topic, 1);
  expect({ a: got.a.map(text), b: text(got.b), c: text(got.c) }, { a: ['1', '2', '1'], b: '', c: 'c' }, 'headers');
}

async function nulls() {
  const topic = await create('nulls');
  const sent = [
    [null, ''],
    ['', null],
    ['', ''],
    ['k', null],
    [null, 'v'],
    [null, null],
  ];
  await produce(
    topic,
    sent.map(([key, value]) => ({ key, value })),
  );
  expect(
    (await read(topic, 6)).map(({ key, value }) => [text(key), text(value)]),
    sent,
    'keys and values',
  );
}

async function largeRecord() {
  const topic = await create('large', 1, { 'max.message.bytes': '3000000' });
  const value = Buffer.alloc(1 << 20, 'large');
  await produce(topic, [{ value }, { value }]);
  const got = await read(topic, 2, { maxBytesPerPartition: 1000 });
  expect(
    got.map((message) => message.value.equals(value)),
    [true, true],
    'same bytes',
  );
}

async function times() {
  const topic = await create('times');
  await produce(
    topic,
    plain(100).map((message, n) => ({ ...message, timestamp: String(1700000000000 + n * 1000) })),
  );
  const [found] = await admin.fetchTopicOffsetsByTimestamp(topic, 1700000049001);
  expect(found.offset, '50', 'offset for a time');
  const [{ high, low }] = await admin.fetchTopicOffsets(topic);
  expect([low, high], ['0', '100'], 'ends');
}

async function acks() {
  for (const wanted of [0, 1, -1]) {
    const topic = await create('acks');
    await produce(topic, plain(50), { acks: wanted });
    expect((await read(topic, 50)).length, 50, 'records');
  }
}

async function idempotence() {
  const topic = await create('idempotent');
  await withProducer({ idempotent: true, maxInFlightRequests: 1 }, async (producer) => {
    for (let n = 0; n < 10; n++) await producer.send({ topic, messages: plain(50) });
  });
  expect((await admin.fetchTopicOffsets(topic))[0].high, '500', 'end');
}

async function group() {
  const [topic, groupId, seen] = [await create('group', 4), unique('group'), new Set()];
  const messages = Array.from({ length: 200 }, (_, n) => ({ value: `${n}`, partition: n % 4 }));
  await produce(topic, messages.slice(0, 100));
  const join = async () => {
    const settings = {
      groupId,
      sessionTimeout: 6000,
      heartbeatInterval: 300,
      rebalanceTimeout: 6000,
      maxWaitTimeInMs: 100,
    };
    const member = { consumer: kafka.consumer(settings), has: 0 };
    member.consumer.on(
      'consumer.group_join',
      ({ payload }) => (member.has = (payload.memberAssignment[topic] || []).length),
    );
    await member.consumer.connect();
    await member.consumer.subscribe({ topic, fromBeginning: true });
    await member.consumer.run({ eachMessage: async ({ message }) => void seen.add(text(message.value)) });
    return member;
  };
  const first = await join();
  await until(() => first.has === 4, 'one member has all');
  const second = await join();
  await until(() => first.has === 2 && second.has === 2, 'two members share');
  await first.consumer.disconnect();
  await until(() => second.has === 4, 'the other has all');
  await produce(topic, messages.slice(100));
  await until(() => seen.size === 200, 'all 200 records');
  await second.consumer.disconnect();
}

// kafkajs recovers from an offset that is out of range by committing -2, which stands for the earliest offset.
async function overtakenConsumer() {
  const [topic, groupId] = [await create('overtaken'), unique('overtaken')];
  await produce(topic, plain(10));
  await admin.setOffsets({ groupId, topic, partitions: [{ partition: 0, offset: '2' }] });
  await admin.deleteTopicRecords({ topic, partitions: [{ partition: 0, offset: '6' }] });
  expect(
    (await read(topic, 4, { groupId })).map(({ offset }) => offset),
    ['6', '7', '8', '9'],
    'offsets',
  );
}

async function transactions() {
  const topic = await create('transactions');
  const settings = { transactionalId: unique('id'), idempotent: true, maxInFlightRequests: 1 };
  await withProducer(settings, async (producer) => {
    for (const value of ['a', 'b', 'c']) {
      const transaction = await producer.transaction();
      await transaction.send({ topic, messages: Array.from({ length: 5 }, () => ({ value })) });
      await (value === 'b' ? transaction.abort() : transaction.commit());
    }
  });
  expect((await read(topic, 10)).map(({ value }) => text(value)).join(''), 'aaaaaccccc', 'committed records');
}

async function administration() {
  const [topic, groupId] = [await create('admin', 2, { 'retention.ms': '60000' }), unique('admin')];
  await admin.createPartitions({ topicPartitions: [{ topic, count: 5 }] });
  const { topics } = await admin.fetchTopicMetadata({ topics: [topic] });
  expect(topics[0].partitions.length, 5, 'partitions');
  const resource = { type: ConfigResourceTypes.TOPIC, name: topic };
  await admin.alterConfigs({ resources: [{ ...resource, configEntries: [{ name: 'retention.ms', value: '7000' }] }] });
  const described = await admin.describeConfigs({ resources: [{ ...resource, configNames: ['retention.ms'] }] });
  expect(
    described.resources[0].configEntries.map(({ configValue }) => configValue),
    ['7000'],
    'retention.ms',
  );
  await admin.setOffsets({ groupId, topic, partitions: [{ partition: 0, offset: '0' }] });
  expect(
    (await admin.listGroups()).groups.some((group) => group.groupId === groupId),
    true,
    'the group is listed',
  );
  const [{ partitions }] = await admin.fetchOffsets({ groupId, topics: [topic] });
  expect(partitions.find(({ partition }) => partition === 0).offset, '0', 'offset');
  await admin.deleteGroups([groupId]);
  expect((await admin.describeCluster()).brokers.length, 1, 'brokers');
  await produce(
    topic,
    plain(10).map((message) => ({ ...message, partition: 0 })),
  );
  await admin.deleteTopicRecords({ topic, partitions: [{ partition: 0, offset: '4' }] });
  const ends = (await admin.fetchTopicOffsets(topic)).find(({ partition }) => partition === 0);
  expect([ends.low, ends.high], ['4', '10'], 'ends');
  await admin.deleteTopics({ topics: [topic] });
  expect((await admin.listTopics()).includes(topic), false, 'the topic is listed');
}

async function refusals() {
  const refused = async (call, type) => {
    const error = await call().then(
      () => ({ type: 'nothing' }),
      (error) => error,
    );
    const cause = error.errors ? error.errors[0] : error.cause || error;
    expect(cause.type, type, 'refused with');
  };
  const topic = await create('refusals', 1, { 'max.message.bytes': '2000' });
  await refused(() => produce(topic, [{ value: 'v'.repeat(5000) }]), 'MESSAGE_TOO_LARGE');
  await refused(() => admin.createTopics({ topics: [{ topic: 'no/name' }] }), 'INVALID_TOPIC_EXCEPTION');
  await refused(
    () => admin.createTopics({ topics: [{ topic: unique('x'), replicationFactor: 3 }] }),
    'INVALID_REPLICATION_FACTOR',
  );
}

async function main() {
  CompressionCodecs[CompressionTypes.SNAPPY] = require('kafkajs-snappy');
  CompressionCodecs[CompressionTypes.LZ4] = () => ({
    compress: async ({ buffer }) => Buffer.from(lz4.compress(buffer)),
    decompress: async (buffer) => Buffer.from(lz4.decompress(buffer)),
  });
  const zstd = await new Promise((done) => ZstdCodec.run((codec) => done(new codec.Simple())));
  CompressionCodecs[CompressionTypes.ZSTD] = () => ({
    compress: async ({ buffer }) => Buffer.from(zstd.compress(buffer, 3)),
    decompress: async (buffer) => Buffer.from(zstd.decompress(buffer)),
  });
  console.log(`client kafkajs ${require('kafkajs/package.json').version}`);
  await admin.connect();
  for (const codec of ['none', 'gzip', 'snappy', 'lz4', 'zstd'])
    await scenario(`compression_${codec}`, () => compression(codec));
  await scenario('headers', headers);
  await scenario('null_keys_and_values', nulls);
  await scenario('large_record', largeRecord);
  await scenario('seek_by_time', times);
  await scenario('acks', acks);
  await scenario('idempotent_producer', idempotence);
  await scenario('group_rebalance', group);
  await scenario('consumer_overtaken_by_retention', overtakenConsumer);
  await scenario('transactions', transactions, [ADD_PARTITIONS_TO_TXN]);
  await scenario('admin', administration);
  await scenario('refusals', refusals);
  await admin.disconnect();
  process.exit(0);
}

main().catch((error) => {
  console.log(`FAILED start ${error.message}`);
  process.exit(1);
});
