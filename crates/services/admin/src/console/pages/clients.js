import { explain } from '../advice.js';
import { canChange, find, get, ownTenant, request } from '../api.js';
import { ask } from '../forms.js';
import { h } from '../dom.js';
import { EVENT_TYPES, timeline } from '../events.js';
import { bytes, count, duration, number } from '../format.js';
import { live } from '../live.js';
import { address } from '../router.js';
import { table } from '../table.js';
import {
  action, ago, badge, brokerOptions, clientLink, clipped, command, empty, facts, heading, link, moment, prose, select,
} from '../ui.js';
import { block } from './access.js';
import { emptyQueue, queue, willSection } from './client-queue.js';
import { subscriptionSection } from './client-subscriptions.js';
import { clientTrace } from './client-trace.js';
import { connectDevice } from './connect-device.js';
import { clientDeliveries } from './deliveries.js';
import { slowSubscribers } from './slow-subscribers.js';
import { slowedPublishers } from './slowed-publishers.js';

const NEVER_EXPIRES = 4_294_967_295;
const PROTOCOLS = { 3: 'MQTT 3.1', 4: 'MQTT 3.1.1', 5: 'MQTT 5' };
const PROVIDERS = {
  MQTT_BASIC: 'password', X_509: 'certificate', JWT: 'JSON Web Token', HTTP: 'HTTP service', SCRAM: 'SCRAM',
  DATABASE: 'database',
};

export const clients = ({ path: [, clientId], query }) => (clientId ? client(clientId, query) : list(query));

const isConnected = (session) => session.connectionState === 'CONNECTED';
const stateOf = (session) => (isConnected(session) ? badge('ok', 'Connected') : badge('muted', 'Offline'));

function list({ view, tenant }) {
  const top = [heading('Clients', connectDevice()), !ownTenant() && h('nav.tabs', { 'aria-label': 'Clients' },
    h('a', { href: address(['clients']), 'aria-current': view !== 'slow' && view !== 'slowed' && 'page' }, 'All sessions'),
    h('a', { href: address(['clients'], { view: 'slow' }), 'aria-current': view === 'slow' && 'page' }, 'Slow subscribers'),
    h('a', { href: address(['clients'], { view: 'slowed' }), 'aria-current': view === 'slowed' && 'page' }, 'Slowed publishers'))];
  if (view === 'slow' && !ownTenant()) return [...top, slowSubscribers()];
  if (view === 'slowed' && !ownTenant()) return [...top, slowedPublishers()];
  return [
    ...top,
    tenant && h('p.muted', 'These are the clients of the tenant ', h('span.id', tenant), '. ', link(['clients'], {}, 'Show all')),
    table({
      path: 'v2/client-session',
      key: (session) => session.clientId,
      order: 'clientId',
      ascending: true,
      filters: [
        ['textSearch', 'Client ID, user, address or node'],
        ['connectedStatusList', 'Connected or offline', { CONNECTED: 'Connected', DISCONNECTED: 'Offline' }],
        ['clientTypeList', 'Any type', { DEVICE: 'Devices', APPLICATION: 'Applications' }],
      ],
      columns: [
        { title: 'Client ID', class: 'client', sort: 'clientId', cell: ({ clientId }) => clientLink(clientId) },
        { title: 'State', cell: stateOf },
        { title: 'User', class: 'wide', cell: ({ username }) => username && clipped(username) },
        { title: 'Address', class: 'wide', cell: ({ clientIpAdr }) => clientIpAdr },
        { title: 'Node', class: 'wide', cell: ({ nodeId }) => nodeId },
        {
          title: 'Connected', class: 'wide', sort: 'connectedAt',
          cell: ({ connectedAt }) => connectedAt && ago(connectedAt),
        },
        {
          title: 'Disconnected', class: 'wide', sort: 'disconnectedAt',
          cell: ({ disconnectedAt }) => disconnectedAt && ago(disconnectedAt),
        },
        {
          title: 'Subscriptions', class: 'number wide', sort: 'subscriptionsCount',
          cell: ({ subscriptionsCount }) => number(subscriptionsCount),
        },
        { title: 'Waiting', class: 'number', sort: 'lag', cell: ({ lag }) => number(lag) },
      ],
      noMatch: ({ textSearch }) => textSearch && [
        ' A client with a clean session leaves this list when it disconnects. ',
        link(['clients', textSearch], {}, 'Show the timeline of this client ID'),
      ],
      empty: () => empty('No client has a session',
        h('p', 'Clients appear here when they connect. Persistent sessions stay while their client is offline.'),
        command(`mosquitto_sub ${brokerOptions()} -i my-client -t 'test/#' -v`)),
    }),
  ];
}

function client(clientId, { type }) {
  const load = async () => {
    const [session, delivery, { data: [lastEnd] }] = await Promise.all([
      find('client-session', { clientId }),
      find('client-session/details', { clientId }),
      get('client-events', { clientId, type: 'DISCONNECTED', limit: 1 }),
    ]);
    return { session, delivery, lastEnd };
  };
  let contents;
  const queueSection = (session, waiting) => {
    // Keep the element, so that it stays on its page of the queue.
    if (!contents?.isConnected) contents = queue(clientId);
    const refresh = () => [details, contents].forEach((part) => part.refresh());
    return [
      h('header.section', h('h2', 'Queue'), action('Empty the queue', () => emptyQueue(session, waiting, refresh))),
      contents,
    ];
  };
  const details = live(5, load, ({ session, delivery, lastEnd }) => [
    summary(session, lastEnd),
    h('div.actions',
      session && isConnected(session) && action('Disconnect', () => disconnect(clientId, details.refresh)),
      session && action('End session', () => endSession(clientId, details.refresh)),
      !ownTenant() && action('Block', () => block('CLIENT_ID', clientId, details.refresh))),
    session && delivery && facts(...messages(session, delivery), ...properties(session, delivery)),
    delivery?.traffic
      ? traffic('This connection', delivery.traffic) : lastEnd?.traffic && traffic('Last connection', lastEnd.traffic),
    delivery?.will && willSection(delivery.will),
    session && subscriptionSection(session, () => details.refresh()),
    canChange() && session?.persistent && delivery?.waitingMessages > 0 && queueSection(session, delivery.waitingMessages),
  ]);
  const types = select('type', { '': 'All events', ...EVENT_TYPES }, type, {
    'aria-label': 'Type of event',
    onchange: ({ target }) => { location.hash = address(['clients', clientId], { type: target.value }); },
  });
  const trace = clientTrace(clientId);
  return [
    h('p.back', link(['clients'], {}, 'Clients')),
    heading(clientId, trace.toggle),
    h('p.next',
      link(['topics', 'search'], { publisher: clientId }, 'Messages that it sent'),
      link(['topics', 'explain'], { clientId }, 'Explain a missing message')),
    trace.section,
    h('div.columns', details, h('section',
      clientDeliveries(clientId),
      h('header.section', h('h2', 'Timeline'), types),
      timeline({ clientId, type }, () => h('p.empty',
        type ? 'No such event.' : 'The broker has recorded no event for this client ID. Is it spelled correctly?')))),
  ];
}

function summary(session, lastEnd) {
  const advice = lastEnd && explain(lastEnd);
  const cause = lastEnd && h('p', `Last disconnected ${duration(Date.now() - lastEnd.time)} ago: `,
    h('strong', h('bdi', lastEnd.reason)), '. ', advice && prose(advice));
  if (!session) {
    return h('div.summary', h('p', badge('muted', 'No session'), ' – the timeline shows if it tried to connect.'), cause);
  }
  const where = isConnected(session)
    ? ` for ${duration(Date.now() - session.connectedAt)} to node ${session.nodeId}, from ${session.clientIpAdr}`
    : ' – messages wait until the client connects again.';
  return h('div.summary', h('p', stateOf(session), where), cause);
}

/** The backlog, the flow control state and the rate limits of the client. */
function messages(session, { waitingMessages, oldestMessageTs, connection, incomingRateLimit, outgoingRateLimit }) {
  const isSilent = isConnected(session) && !connection;
  const unknown = isSilent ? `Node ${session.nodeId} does not answer` : 'Unknown';
  return [
    ['Waiting messages', waitingMessages === null ? unknown : number(waitingMessages)],
    ['Oldest message', oldestMessageTs && ['received ', ago(oldestMessageTs)]],
    ['In flight', connection
      ? `${number(connection.inFlightMessages)} of at most ${number(connection.receiveMaximum)}`
      : isSilent && unknown],
    ['Unsent data', connection ? bytes(connection.unsentBytes) : isSilent && unknown],
    ['Sending', connection && sendingPause(connection)],
    ['Receiving', connection?.receivingPaused
      && [badge('warning', 'Paused'), ' until messages are stored, or the client reads its acknowledgements']],
    ['Limit for publishing', incomingRateLimit && rate(incomingRateLimit)],
    ['Limit for receiving at QoS 0', outgoingRateLimit && rate(outgoingRateLimit)],
  ];
}

/**
 * @param {string} title
 * @param {{messagesIn: number, bytesIn: number, messagesOut: number, bytesOut: number}} counters
 */
const traffic = (title, { messagesIn, bytesIn, messagesOut, bytesOut }) => h('section', h('h2', title), facts(
  ['From the client', `${count(messagesIn, 'message')}, ${bytes(bytesIn)}`],
  ['To the client', `${count(messagesOut, 'message')}, ${bytes(bytesOut)}`]));

function sendingPause({ inFlightMessages, receiveMaximum, sendingPaused }) {
  if (sendingPaused) return [badge('warning', 'Paused'), ' until the client reads its messages'];
  return inFlightMessages >= receiveMaximum
    && [badge('warning', 'Paused'), ' until the client acknowledges a message'];
}

/** Explains a rate limit such as `100:1,bytes:5000:60`. */
const rate = (windows) => windows.split(',').map((window) => {
  const [seconds, limit, unit] = window.split(':').reverse();
  return `${unit ? bytes(Number(limit)) : count(Number(limit), 'message')} in ${duration(seconds * 1000)}`;
}).join(', ');

function properties(session, { credential, listener }) {
  const expiry = session.sessionExpiryInterval === NEVER_EXPIRES
    ? 'Kept until it is ended'
    : `Kept for ${duration(session.sessionExpiryInterval * 1000)} offline`;
  return [
    ['User', session.username ?? session.owner ?? 'anonymous'],
    ['Tenant', !ownTenant() && session.tenant && link(['tenants', session.tenant], {}, session.tenant)],
    ['Authenticated by', PROVIDERS[session.authProvider] ?? session.authProvider],
    ['Credential', credential && link(['access'], { textSearch: credential }, credential)],
    ['Listener', listener],
    ['Protocol', PROTOCOLS[session.mqttVersion]],
    ['Keep alive', session.keepAliveSeconds && duration(session.keepAliveSeconds * 1000)],
    ['Session', session.persistent ? expiry : 'Ends with the connection'],
    ['Session ends', session.sessionEndTs && moment(session.sessionEndTs)],
    ['Type', session.clientType === 'APPLICATION' && 'Application'],
  ];
}

const disconnect = (clientId, onDone) => ask({
  title: `Disconnect ${clientId}?`,
  content: h('p', 'A persistent session is kept. The client can connect again at once; to prevent this, ',
    ownTenant() ? 'delete its credential.' : 'block it.'),
  submit: 'Disconnect',
  async run() {
    await request('DELETE', 'client-session/disconnect', { clientId });
    onDone();
    return `${clientId} is disconnected`;
  },
});

const endSession = (clientId, onDone) => ask({
  title: `End the session of ${clientId}?`,
  content: h('p', 'This deletes its subscriptions and all messages that wait for it, and disconnects the client.'),
  submit: 'End session',
  danger: true,
  async run() {
    await request('DELETE', 'client-session/remove', { clientId });
    onDone();
    return `The session of ${clientId} has ended`;
  },
});
