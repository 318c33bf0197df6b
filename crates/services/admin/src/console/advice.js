// Explains the reasons that the broker gives, and what to do. Backticks mark settings and code.

export const PASSWORD_ADVICE = 'Use at least 12 characters that are hard to guess.';

/** Why messages are dropped. The names are those of the REST API and the metrics. */
export const DROP_REASONS = {
  'No subscribers': 'No subscription matched the topic. If somebody should have received the message, compare the topic with the filters of the subscriptions.',
  'Rate limits': 'A client exceeded a rate limit. Reduce its message rate, or raise `mqtt.rate-limits`.',
  'Packet too large': 'The message is larger than the subscriber accepts. Send smaller messages, or raise the Maximum Packet Size of the client. If a bridge received the message, raise TCP_NETTY_MAX_PAYLOAD_SIZE.',
  'Quota exceeded': 'A queue has no room, the limit for retained messages is reached, or a client sent too much before its connection was accepted. A problem names such a queue. Otherwise, delete retained messages that nobody needs, or raise `mqtt.retain-msg`.',
  'Inflight window exceeded': 'The subscriber acknowledges messages too slowly, and too many waited in memory. Use a persistent session, so that they wait in its queue, and check the client.',
  'Channel not writable': 'The subscriber reads too slowly, so it misses messages. Check its network and its CPU. Messages that must arrive need QoS 1 and a persistent session.',
  'Queue limit exceeded': 'The queue of an offline or slow client is full and loses its oldest messages. Reconnect the client, end its session if it never returns, or raise `mqtt.persistent-session.device.persisted-messages.limit`.',
  'Message expired': 'The message waited for its client until it expired. Find out why the client was offline, or publish with a longer expiry interval.',
  'Session ended': 'The session ended while messages waited for it: it expired, the client started a new one, or an administrator ended it.',
  'Delivery failed': 'The topic is reserved, like those below `$SYS`, or has too many levels, the topic or a property has a control character, or Kafka refused the message. The log of the node names the reason, for example a message size that Kafka does not accept. For an integration, these are the oldest of too many rejected messages: repair its target, and then rewind it.',
  'Processing give up': 'An MQTT integration received a message for which it has no valid topic. Check the topic settings of the integration.',
  'Internal error': 'A QoS 0 message could not be stored. Check the storage on the “Cluster” page, and the log of the node.',
  'Not authorized': 'A topic rule does not allow the client to publish or receive the message, or the topic is outside its tenant. “Test access” shows which rule decides.',
  'Queue emptied': 'An administrator deleted the messages that waited for the client.',
  Erased: 'The message still waited for a client or an integration when its tenant was deleted. Or an integration was rewound to a message that a restored backup had omitted.',
  'Storage damaged': 'A stored message cannot be read. The log of the node names the damaged file. Check the disk.',
};

/** Why clients are refused or disconnected, by MQTT 5 reason code. */
const REASON_CODES = {
  0x81: 'The client sent data that is not valid MQTT. A non-MQTT program may be connecting to the port, or the client has a bug.',
  0x82: 'The client violated the MQTT protocol. Update its MQTT library.',
  0x85: 'The client ID is not allowed. Choose another one.',
  0x86: 'The user name or the password is wrong. Compare them with the credentials in “Access control”.',
  0x87: 'Check the client’s credential and its topic rules in “Access control”.',
  0x88: 'Storage, the login database or an authentication service was unavailable. Look for problems on the “Cluster” page.',
  0x89: 'Too many clients connected at the same time. They try again automatically.',
  0x8a: 'An administrator has blocked this client.',
  0x8b: 'The node was stopped. Clients connect again automatically.',
  0x8c: 'The client uses an authentication method that is not enabled.',
  0x8d: 'The client sent nothing for one and a half times its keep alive. It has probably lost its network or its power.',
  0x8e: 'Another connection used the same client ID. If this happens repeatedly, two devices share one ID: give each its own.',
  0x93: 'The client sent more unacknowledged messages than allowed. Raise `mqtt.max-in-flight-msgs`, or update its MQTT library.',
  0x95: 'The client sent a packet above the limit of the listener, `listener.tcp.netty.max_payload_size`.',
  0x97: 'A limit was reached, for example for sessions or messages.',
  0x98: 'An administrator disconnected the client.',
  0x9c: 'An administrator is draining the node. Clients connect to another node automatically.',
};

/** Explains an event of a client, if the reason does not speak for itself. */
export function explain({ type, reason, reasonCode }) {
  if (type === 'MESSAGES_DROPPED') return DROP_REASONS[reason];
  if (type === 'DISCONNECTED' && reason?.includes('without DISCONNECT')) {
    return 'The connection was lost, or the client stopped without sending DISCONNECT. Its network or the device may be unstable.';
  }
  if (type === 'DISCONNECTED' && reason?.startsWith('connection lost: node')) {
    return 'The node crashed or lost its network. Its log may show why.';
  }
  if (type === 'SUBSCRIBE_DENIED') {
    return reasonCode === 0x87 && 'Many clients ignore this error. “Test access” shows which rule decides.';
  }
  if (reason?.endsWith('belongs to another user')) return 'Use another client ID, or end the session.';
  return REASON_CODES[reasonCode];
}
