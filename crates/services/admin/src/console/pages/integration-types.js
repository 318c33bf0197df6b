// The settings of each type of integration, as the form shows them.

/** @typedef {import('./integration-inputs.js').Setting} Setting */
/** @typedef {Omit<Setting, 'path' | 'label'>} Details */

/** @type {(name: string, label: string, details?: Details) => Setting} */
const common = (name, label, details) => ({ path: name.split('.'), label, ...details });
/** @type {typeof common} */
const client = (name, label, details) => common(`clientConfiguration.${name}`, label, details);

/** @type {(usual: number | string) => Details} */
const number = (usual) => ({ kind: 'number', placeholder: String(usual) });
/** @type {(example: string, hint?: string) => Details} */
const required = (placeholder, hint) => ({ required: true, placeholder, hint });
/** The first name is the default. @type {(...names: string[]) => Details} */
const oneOf = (...names) => ({ choices: names.map((name) => [name, name]) });
/** @type {(usual: string) => Details} */
const yesOrNo = (usual) => ({ choices: [[undefined, usual], [true, 'yes'], [false, 'no']] });
/** @type {(usual: string) => Details} */
const qos = (usual) => ({ choices: [[undefined, usual], [0, '0'], [1, '1'], [2, '2']] });
/** @type {(item: string, hint?: string) => Details} */
const pairs = (item, hint) => ({ kind: 'pairs', item, hint });

const TOPICS = common('topicFilters', 'Topics', { kind: 'lines', hint: 'MQTT filters, one per line. Empty if you want only client events.' });
const EVENTS = common('lifecycleEventTypes', 'Send an event when a client', {
  kind: 'set',
  choices: [
    ['CLIENT_CONNECTED', 'connects'],
    ['CLIENT_DISCONNECTED', 'disconnects'],
    ['CLIENT_SUBSCRIBED', 'subscribes'],
    ['CLIENT_UNSUBSCRIBED', 'unsubscribes'],
    ['CLIENT_AUTHENTICATION_FAILED', 'fails to log in'],
    ['CLIENT_CONNECTION_FAILED', 'is refused for another reason'],
    ['CLIENT_AUTHORIZATION_FAILED', 'is denied by its rules'],
  ],
});
const TLS = client('ssl', 'Use TLS', { kind: 'flag' });
const KAFKA_BROKERS = client('bootstrapServers', 'Kafka brokers', required('kafka-1:9092,kafka-2:9092'));
const SASL = client('saslMechanism', 'SASL mechanism', { authentication: 'basic', ...oneOf('PLAIN', 'SCRAM-SHA-256', 'SCRAM-SHA-512') });

/** @type {(...more: [string, string][]) => Setting[]} */
const credentials = (...more) => [
  client('credentials.type', 'Authentication', {
    choices: [['anonymous', 'none'], ['basic', 'user name and password'], ...more, ['cert.PEM', 'client certificate']],
  }),
  client('credentials.username', 'User name', { authentication: 'basic', required: true }),
  client('credentials.password', 'Password', { authentication: 'basic', secret: true }),
];

const CERTIFICATES = [
  client('credentials.caCert', 'CA certificate', { kind: 'long', hint: 'In PEM format. If empty, the system’s CAs are trusted.' }),
  client('credentials.cert', 'Client certificate', { kind: 'long' }),
  client('credentials.privateKey', 'Private key', { kind: 'long', secret: true }),
];

/** Without `has`, a payload of plain text would be rejected. */
const EXAMPLE_CONDITION = 'has(payload.temperature) && payload.temperature > 30';
const CONDITION = common('condition', 'Condition',
  { placeholder: EXAMPLE_CONDITION, hint: 'Messages that do not meet it are skipped.' });

/** @type {(onlyPayload: boolean) => Setting[]} */
const content = (onlyPayload) => [
  CONDITION,
  common('fields', 'Fields', pairs('field', 'Sent instead of the default object. Values are expressions, such as levels[1].')),
  client('sendOnlyMsgPayload', 'Send only the payload', { kind: 'flag', usual: onlyPayload }),
  client('payloadContentType', 'Payload in JSON',
    { choices: [['AUTO', 'as JSON, text or base64'], ['JSON', 'as JSON'], ['TEXT', 'as text'], ['BINARY', 'as base64']] }),
];

/** @type {(batchSize: number, requests?: number | string) => Setting[]} */
const limits = (batchSize, requests = 4) => [
  common('retention.maxBytes', 'Largest backlog (MiB)', { ...number(1024), unit: 2 ** 20 }),
  common('retention.maxAgeMs', 'Longest wait (hours)',
    { ...number(168), unit: 3_600_000, hint: 'Beyond either limit, the oldest messages are lost.' }),
  common('batch.maxMessages', 'Messages per batch', number(batchSize)),
  common('batch.maxBytes', 'Batch size (KiB)', { ...number(1024), unit: 1024 }),
  common('batch.maxWaitMs', 'Wait for a full batch (ms)', number(0)),
  common('parallelRequests', 'Parallel requests', number(requests)),
];

/**
 * @typedef {object} IntegrationType
 * @property {string} title
 * @property {string} [feature] The Cargo feature that adds the type to a build.
 * @property {(settings: Record<string, any>) => string} target Describes a `clientConfiguration`.
 * @property {Record<string, any>} [initial] The settings of a new integration.
 * @property {boolean} [isSource] Whether it only brings messages into Sluice.
 * @property {Setting[]} main
 * @property {Record<string, Setting[]>} sections Collapsed at first.
 */

/** @type {(settings: Record<string, any>, usualPort: number) => string} */
const server = ({ host, port, ssl }, usualPort) =>
  `${host.includes(':') ? `[${host}]` : host}:${port || usualPort}${ssl ? ' (TLS)' : ''}`;

/** @type {Record<string, IntegrationType>} */
export const TYPES = {
  HTTP: {
    title: 'HTTP service',
    target: ({ requestMethod, restEndpointUrl }) => `${requestMethod || 'POST'} ${restEndpointUrl}`,
    main: [
      TOPICS,
      client('restEndpointUrl', 'URL', required('https://example.com/events')),
      client('requestFormat', 'Requests', {
        choices: [
          ['SINGLE', 'one message per request'],
          ['JSON_ARRAY', 'many messages, as a JSON array'],
          ['JSON_LINES', 'many messages, as JSON Lines'],
        ],
      }),
      ...credentials(['bearer', 'bearer token']),
      client('credentials.token', 'Token', { authentication: 'bearer', secret: true }),
    ],
    sections: {
      'Client events': [EVENTS],
      'Method, headers and body': [
        client('requestMethod', 'Method', oneOf('POST', 'PUT', 'GET', 'DELETE')),
        client('headers', 'Headers', pairs('header')),
        client('body', 'Body', { kind: 'long', placeholder: '{"value": ${payload.temperature}}' }),
        client('readTimeoutMs', 'Timeout (ms)', number(10_000)),
      ],
      Certificates: CERTIFICATES,
      'Filter and format': content(false),
      'Backlog and batches': limits(500),
    },
  },
  MQTT: {
    title: 'MQTT bridge',
    target: (settings) => `${server(settings, settings.ssl ? 8883 : 1883)}, as ${settings.clientId}`,
    main: [
      { ...TOPICS, label: 'Topics to send', hint: 'MQTT filters, one per line.' },
      client('receiveTopicFilters', 'Topics to receive', { kind: 'lines', placeholder: 'commands/plant-1/#' }),
      client('host', 'Host', required('broker.example.com')),
      client('port', 'Port', number('1883, or 8883 with TLS')),
      TLS,
      client('clientId', 'Client ID', required('plant-1-bridge', 'Must be unique on the other broker.')),
      ...credentials(),
    ],
    sections: {
      'Client events': [EVENTS, client('eventsTopicName', 'Topic for events', { placeholder: 'sluice/events' })],
      'Rename topics': [
        client('topicName', 'Topic on the other broker', { placeholder: 'plant-1/${topic}' }),
        client('receiveTopicName', 'Topic for received messages', { placeholder: 'cloud/${topic}' }),
        client('topics', 'Topics with prefixes', {
          kind: 'list',
          item: 'topic',
          hint: 'Like the topic lines of a Mosquitto bridge.',
          columns: [
            common('pattern', 'Pattern', { usual: '' }),
            common('direction', 'Direction', oneOf('out', 'in', 'both')),
            common('qos', 'Highest QoS', qos('any')),
            common('localPrefix', 'Local prefix'),
            common('remotePrefix', 'Remote prefix'),
          ],
        }),
      ],
      'Filter and change received messages': [
        client('receiveCondition', 'Condition for received messages', { placeholder: EXAMPLE_CONDITION }),
        client('receiveFields', 'Fields of received messages', pairs('received field')),
        client('receiveBody', 'Payload of received messages', { kind: 'long', hint: 'If empty, it is unchanged.' }),
        client('receiveQos', 'QoS of received messages', qos('as received')),
        client('receiveRetained', 'Retain received messages', yesOrNo('as received')),
        client('receiveUserProperties', 'Added user properties', pairs('property')),
        client('receiveAllowedTopics', 'Allowed topics in Sluice', { kind: 'lines', optional: true }),
      ],
      Protocol: [
        client('otherAddresses', 'Further addresses', {
          kind: 'lines', optional: true, placeholder: 'backup.example.com:1883', hint: 'The bridge tries them in turn.',
        }),
        client('service', 'Service', {
          choices: [
            [undefined, 'detect from the host'], ['AWS_IOT_CORE', 'AWS IoT Core'], ['AZURE_IOT_HUB', 'Azure IoT Hub'],
            ['AZURE_EVENT_GRID', 'Azure Event Grid'], ['OTHER', 'another broker'],
          ],
        }),
        client('mqttVersion', 'MQTT version', { choices: [[undefined, 'default'], [5, '5'], [4, '3.1.1'], [3, '3.1']] }),
        client('maxMessagesPerSecond', 'Messages per second', number('100 for AWS and IoT Hub, otherwise unlimited')),
        client('qos', 'QoS', qos('as published')),
        client('retained', 'Retain', yesOrNo('as published')),
        client('syncRetained', 'Synchronize retained messages', yesOrNo('default')),
        client('syncDeletions', 'Delete retained messages that the other broker no longer has',
          { ...yesOrNo('no (default)'), hint: 'If that broker loses a message in a crash, this deletes the last copy.' }),
        client('singleConnection', 'One connection for both directions', yesOrNo('default')),
        client('cleanSession', 'Start with a clean session', { kind: 'flag' }),
        client('sessionExpirySec', 'Session expiry (seconds)', number(604_800)),
        client('stateTopic', 'Topic for the connection state'),
        client('keepAliveSec', 'Keep alive (seconds)', number(60)),
      ],
      Certificates: [
        ...CERTIFICATES,
        client('verifyHostName', 'Check that the other broker’s certificate names the host', { kind: 'flag', usual: true }),
        client('alpn', 'ALPN protocol', { placeholder: 'x-amzn-mqtt-ca' }),
      ],
      'Filter and format': content(true),
      'Backlog and batches': [
        client('keepWhileDisconnected', 'While disconnected, keep', {
          choices: [[undefined, 'all messages'], ['QOS_1_AND_2', 'messages with QoS 1 or 2'], ['NONE', 'no messages']],
          hint: 'Kept commands arrive late. The current retained message of a topic is always kept.',
        }),
        ...limits(500).filter(({ path }) => path[0] !== 'parallelRequests'),
      ],
    },
  },
  KAFKA: {
    title: 'Kafka',
    feature: 'cluster',
    target: ({ topic, bootstrapServers }) => `topic ${topic} on ${bootstrapServers}`,
    main: [
      TOPICS,
      KAFKA_BROKERS,
      TLS,
      client('topic', 'Kafka topic', required('plant')),
      ...credentials(),
      SASL,
    ],
    sections: {
      'Client events': [EVENTS],
      Producer: [
        client('key', 'Record key', { placeholder: '${clientId}' }),
        client('kafkaHeaders', 'Record headers', pairs('header')),
        client('compression', 'Compression', oneOf('none', 'gzip', 'snappy', 'lz4', 'zstd')),
        client('acks', 'Acknowledgements', { ...oneOf('all', '1', '0'), hint: 'With 1 or 0, a Kafka failure can lose messages.' }),
        client('otherProperties', 'librdkafka properties', pairs('property')),
      ],
      Certificates: CERTIFICATES,
      'Filter and format': content(false),
      'Backlog and batches': limits(2000),
    },
  },
  KAFKA_SOURCE: {
    title: 'Kafka source',
    feature: 'cluster',
    isSource: true,
    target: ({ bootstrapServers }) => bootstrapServers,
    main: [
      KAFKA_BROKERS,
      TLS,
      client('kafkaTopics', 'Kafka topics', { kind: 'lines', ...required('commands', 'One per line.') }),
      client('topicName', 'MQTT topic', required('devices/${key}/commands', 'Can contain ${key}, ${topic}, ${header.NAME} and ${payload.NAME}.')),
      client('autoOffsetReset', 'At the first start, read', { choices: [['latest', 'only new records'], ['earliest', 'all records']] }),
      ...credentials(),
      SASL,
    ],
    sections: {
      'Filter and change records': [
        CONDITION,
        common('fields', 'Fields', pairs('field')),
        client('body', 'New payload', { kind: 'long', hint: 'If empty, it is unchanged.' }),
        client('retained', 'Retain', yesOrNo('no (default)')),
        client('userProperties', 'Added user properties', pairs('user property')),
        client('allowedTopics', 'Allowed topics', { kind: 'lines', optional: true }),
      ],
      'Consumer and QoS': [
        client('groupId', 'Consumer group', { hint: 'If empty, the integration has a group of its own.' }),
        client('qos', 'QoS', qos('1 (default)')),
        common('batch.maxMessages', 'Records per commit', { ...number(10_000), hint: 'A crash repeats at most this many.' }),
        client('otherProperties', 'librdkafka properties', pairs('property')),
      ],
      Certificates: CERTIFICATES,
    },
  },
  POSTGRESQL: {
    title: 'PostgreSQL or TimescaleDB',
    feature: 'postgresql',
    target: (settings) => `table ${settings.table} in ${settings.database} on ${server(settings, 5432)}`,
    initial: {
      fields: { time: 'time', topic: 'topic', payload: 'payload' },
      clientConfiguration: { credentials: { type: 'basic' } },
    },
    main: [
      TOPICS,
      client('host', 'Host', required('db.example.com')),
      client('port', 'Port', number(5432)),
      TLS,
      ...credentials(),
      client('database', 'Database', required('plant')),
      client('table', 'Table', required('measurements', 'The table must exist.')),
      common('fields', 'Columns', pairs('column', 'Values are expressions, such as payload.temperature, levels[1] or id.')),
    ],
    sections: {
      'Client events': [EVENTS],
      'Update rows': [
        client('updateKey', 'Key columns', {
          kind: 'lines',
          optional: true,
          hint: 'One per line. A message replaces the row with its key. If empty, a different row with that key is a dead letter.',
        }),
        client('updateOrder', 'Column for the order',
          { hint: 'A lower value never replaces a higher one. If empty, it is the column with the expression time or ts.' }),
      ],
      Certificates: CERTIFICATES,
      Filter: [CONDITION],
      'Backlog and batches': limits(500, '4, or 1 for updates'),
    },
  },
  FILE: {
    title: 'Files',
    target: ({ folder }) => `folder ${folder}`,
    main: [TOPICS, client('folder', 'Folder', required('plant', 'Below the folder that INTEGRATIONS_FILES_PATH names.'))],
    sections: {
      'Client events': [EVENTS],
      'File sizes': [
        client('maxFileSizeMb', 'Start a new file at (MB)', number(100)),
        client('maxFileAgeMinutes', 'Start a new file after (minutes)', number(60)),
        client('maxTotalSizeMb', 'Size of all files (MB)', number(10_240)),
      ],
      'Filter and format': content(false),
      'Backlog and batches': limits(500),
    },
  },
  REPUBLISH: {
    title: 'Republish in Sluice',
    target: ({ topicName }) => `topic ${topicName}`,
    main: [
      TOPICS,
      client('topicName', 'New topic', required('plant-1/${topic}')),
      client('allowedTopics', 'Allowed new topics', {
        kind: 'lines',
        hint: 'MQTT filters. Required if the new topic depends on the payload, or if its first level is not fixed.',
      }),
      client('body', 'New payload', { kind: 'long', placeholder: '{"value": ${payload.temperature}}', hint: 'If empty, it is unchanged.' }),
    ],
    sections: {
      'Client events': [EVENTS],
      'QoS, retain and properties': [
        client('qos', 'QoS', qos('as published')),
        client('retained', 'Retain', yesOrNo('as published')),
        client('userProperties', 'Added user properties', pairs('property')),
      ],
      'Filter and format': content(true),
      'Backlog and batches': limits(500),
    },
  },
};
