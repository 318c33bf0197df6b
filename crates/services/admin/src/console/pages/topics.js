import { DROP_REASONS } from '../advice.js';
import { find, get, ownTenant, request } from '../api.js';
import { ask, show } from '../forms.js';
import { h } from '../dom.js';
import { bytes, count, number } from '../format.js';
import { live } from '../live.js';
import { decode, payload } from '../payload.js';
import { choose } from '../router.js';
import { grid, table } from '../table.js';
import {
  action, ago, badge, brokerOptions, button, clientLink, command, empty, facts, heading, icon, link,
  moment, notice, prose, tabs, topicLink,
} from '../ui.js';
import { delayed } from './delayed.js';
import { explain } from './explain.js';
import { state as integrationState } from './integrations.js';
import { messageSearch } from './message-search.js';
import { schemas } from './schemas.js';
import { topicBrowser } from './topic-browser.js';
import { topicHistory } from './topic-history.js';

const SHOWN = 50;

export function topics({ path, query }) {
  const parts = { search: messageSearch, explain, subscriptions, retained, delayed, shared, schemas };
  return [
    heading('Topics'),
    tabs('Topics', path, [
      [['topics'], 'Tree'],
      [['topics', 'search'], 'Search'],
      [['topics', 'explain'], 'Explain'],
      [['topics', 'subscriptions'], 'Subscriptions'],
      [['topics', 'retained'], 'Retained messages'],
      [['topics', 'delayed'], 'Delayed messages'],
      [['topics', 'shared'], 'Shared subscriptions'],
      [['topics', 'schemas'], 'Schemas'],
    ]),
    (choose(parts, path[1]) ?? browse)(query),
  ].flat();
}

const browse = (query) => topicBrowser(query, (topic) => [topicHistory(topic), present(topic)]);

/** The current state of a topic. It does not tell who received an earlier message. */
function present(topic) {
  const load = async () => {
    const [subscribers, retainedOnes, drops] = await Promise.all([
      get('topics/subscribers', { topic, limit: SHOWN }),
      get('retained-msg', { topicFilter: topic, pageSize: 1 }),
      get('dropped-messages', { topic, exact: true, sortProperty: 'lastTs', pageSize: SHOWN }),
    ]);
    if (subscribers.data.some(integrationId)) {
      // A broker has at most 100 integrations.
      const { data } = await get('integrations', { pageSize: 100 });
      for (const one of subscribers.data) one.integration = data.find(({ id }) => id === integrationId(one));
    }
    return { subscribers, message: retainedOnes.data[0], drops: drops.data };
  };
  return live(5, load, ({ subscribers, message, drops }) => [
    h('section',
      h('h2', 'Subscribed now'),
      subscribers.total ? subscriberList(subscribers.data)
        : h('p', prose('No subscription matches. Topics are case-sensitive, and `/a` is not `a`.')),
      subscribers.notes.map((note) => h('p.muted', note)),
      subscribers.total > SHOWN && h('p', `The first ${SHOWN} of ${number(subscribers.total)} are shown.`)),
    h('section', h('h2', 'Dropped messages'),
      drops.length ? h('ul.findings', drops.map(drop))
        : h('p', 'No dropped messages are recorded for this topic. Some drops, such as those from a full queue, are recorded without a topic.')),
    h('section', h('h2', 'Retained message'),
      message
        ? h('p', `${bytes(message.payloadSize)} from `, clientLink(message.publisher), ', received ',
          ago(message.createdTime), '. ', button('Show', () => view(topic)))
        : h('p', 'There is none: new subscribers wait for the next message.')),
    h('p.next',
      link(['topics', 'explain'], { topic }, 'Where did a message go?'),
      link(['live'], { topicFilter: topic }, 'Watch this topic live'),
      link(['access', 'test'], { topic }, 'Test who may use it')),
  ]);
}

/** Integrations subscribe like clients. */
function integrationId({ clientId }) {
  const [prefix, id] = clientId.split('/');
  return prefix === '$integration' && !ownTenant() ? id : undefined;
}

function subscriberLink({ clientId, integration }) {
  const id = integrationId({ clientId });
  if (!id) return clientLink(clientId);
  return link(['integrations', id], {}, integration ? `${integration.name} (integration)` : 'Integration');
}

function subscriberState({ allowed, connected, integration }) {
  if (allowed === false) return badge('error', 'Denied by its rules');
  if (integration) return integrationState(integration);
  return connected ? badge('ok', 'Connected') : badge('muted', 'Offline');
}

const subscriberList = (subscribers) => grid([
  { title: 'Client', cell: subscriberLink },
  { title: 'State', cell: subscriberState },
  { title: 'Topic filter', cell: ({ topicFilter }) => h('span.id', topicFilter) },
  { title: 'QoS', class: 'wide', cell: ({ qos }) => qos },
  { title: 'Subscribed', class: 'wide', cell: ({ subscribedAt }) => subscribedAt && moment(subscribedAt) },
], subscribers, ({ clientId, topicFilter }) => `${clientId} ${topicFilter}`);

const drop = ({ reason, clientId, direction, count: messages, lastTs }) => h('li.warning', icon('warning'), h('div',
  h('strong', count(messages, 'message'),
    clientId && [direction === 'INBOUND' ? ' from ' : ' for ', clientLink(clientId)], `: ${reason}, `, ago(lastTs)),
  h('p', prose(DROP_REASONS[reason] ?? ''))));

const subscriptions = () => table({
  path: 'subscription/all',
  key: ({ clientId, topicFilter }) => `${clientId} ${topicFilter}`,
  order: 'topicFilter',
  ascending: true,
  filters: [['topicFilter', 'Part of the topic filter'], ['clientId', 'Client ID']],
  columns: [
    { title: 'Topic filter', sort: 'topicFilter', cell: ({ topicFilter }) => h('span.id', topicFilter) },
    { title: 'Client', sort: 'clientId', cell: subscriberLink },
    { title: 'QoS', class: 'number', sort: 'qos', cell: ({ qos }) => qos },
  ],
  empty: () => empty('There are no subscriptions', command(`mosquitto_sub ${brokerOptions()} -t 'test/#' -v`)),
});

function retained() {
  const list = table({
    path: 'retained-msg',
    key: ({ topicName }) => topicName,
    order: 'topicName',
    ascending: true,
    filters: [['textSearch', 'Part of the topic'], ['topicFilter', 'Topic filter: plant/+/state']],
    columns: [
      { title: 'Topic', sort: 'topicName', cell: ({ topicName }) => topicLink(topicName) },
      { title: 'Size', class: 'number wide', sort: 'payloadSize', cell: ({ payloadSize }) => bytes(payloadSize) },
      { title: 'Received', sort: 'createdTime', cell: ({ createdTime }) => ago(createdTime) },
      { title: 'From', class: 'wide', cell: ({ publisher }) => clientLink(publisher) },
      { title: 'Actions', class: 'buttons', cell: ({ topicName }) => [
        button('Show', () => view(topicName)),
        action('Delete', () => remove(topicName)),
      ] },
    ],
    empty: () => empty('There are no retained messages',
      h('p', 'The broker keeps the latest retained message of each topic, and sends it to new subscribers.'),
      command(`mosquitto_pub ${brokerOptions()} -r -t plant/state -m running`)),
  });
  const remove = (topicName) => ask({
    title: 'Delete this retained message?',
    content: h('p', 'New subscribers of ', h('code', topicName), ' no longer receive it. This cannot be undone.'),
    submit: 'Delete',
    danger: true,
    async run() {
      await request('DELETE', 'retained-msg', { topicName });
      list.refresh();
      return 'The retained message is deleted';
    },
  });
  return list;
}

async function view(topicName) {
  const message = await find('retained-msg', { topicName });
  show(topicName, message
    ? [
      facts(
        ['From', clientLink(message.publisher)],
        ['Received', moment(message.createdTime)],
        ['QoS', message.qos],
        ['Expires', message.expiresAt && moment(message.expiresAt)],
      ),
      payload(decode(message.payload), message.payloadSize, message.decoded),
    ]
    : notice('info', 'This message has since been deleted.'));
}

const shared = () => table({
  path: 'subscription',
  key: ({ shareName, topicFilter }) => `${shareName} ${topicFilter}`,
  order: 'waitingMessages',
  filters: [['textSearch', 'Group or topic filter']],
  columns: [
    { title: 'Group', sort: 'shareName', cell: ({ shareName }) => h('span.id', shareName) },
    { title: 'Topic filter', sort: 'topicFilter', cell: ({ topicFilter }) => h('span.id', topicFilter) },
    {
      title: 'Waiting', class: 'number', sort: 'waitingMessages',
      cell: ({ waitingMessages }) => number(waitingMessages),
    },
    { title: 'Members', sort: 'members', cell: ({ members }) => memberList(members) },
    { title: 'Next message goes to', class: 'wide', cell: ({ processingType }) => POLICIES[processingType] },
  ],
  empty: () => empty('There are no shared subscriptions',
    h('p', 'Clients of a group share the messages of a topic: each message goes to one of them.'),
    command(`mosquitto_sub ${brokerOptions()} -t '$share/workers/jobs/#' -v`)),
});

const POLICIES = {
  ROUND_ROBIN: 'the next member',
  STICKY: 'always the same member',
  HASH_CLIENT: 'one member for each publisher',
  HASH_TOPIC: 'one member for each topic',
  LEAST_INFLIGHT: 'the member with the fewest unacknowledged messages',
};

function memberList(members) {
  const connected = members.filter((member) => member.connected).length;
  return h('details',
    h('summary', connected
      ? `${number(connected)} of ${number(members.length)} connected` : badge('warning', 'None connected')),
    h('ul', members.slice(0, SHOWN).map(({ clientId, connected: isOnline }) =>
      h('li', clientLink(clientId), !isOnline && ' (offline)'))));
}
