import { canChange, request, stream } from '../api.js';
import { h, render } from '../dom.js';
import { panel } from '../forms.js';
import { count, time } from '../format.js';
import { whileOnPage } from '../past.js';
import { decode, payload, preview } from '../payload.js';
import { remember } from '../router.js';
import { clientLink, empty, field, heading, input, notice, problem, prose, select, topicLink } from '../ui.js';

const MAX_MESSAGES = 200;
const NO_SUBSCRIBERS = 0x10;
const QOS = { 0: 'QoS 0: at most once', 1: 'QoS 1: at least once', 2: 'QoS 2: exactly once' };

export const liveMessages = ({ query: { topicFilter } }) => [
  heading('Live messages'),
  h('div.columns', watcher(topicFilter), canChange() && publisher()),
];

function watcher(topicFilter) {
  const list = h('ol.messages');
  const state = h('div', { role: 'status' });
  let watching;
  let skipped = 0;

  const draw = () => {
    if (!watching && !list.children.length) {
      render(state, empty('Watch messages as they arrive',
        h('p', prose('Enter a topic filter. `#` matches all topics, `+` one level.'))));
      return;
    }
    render(state, h('p',
      watching ? `Watching ${watching.filter}. ` : 'Stopped. ',
      !list.children.length && 'No message has arrived yet. ',
      skipped > 0 && `${count(skipped, 'message is', 'messages are')} not shown: the limit is 50 per second.`));
  };

  const receive = (type, data) => {
    if (type === 'skipped') skipped += data.count;
    else list.prepend(row(data));
    if (list.children.length > MAX_MESSAGES) list.lastChild.remove();
    draw();
  };

  const stop = () => {
    watching.control.abort();
    watching = null;
    toggle.textContent = 'Watch';
    draw();
  };

  async function start(filter) {
    const control = whileOnPage();
    const { signal } = control;
    watching = { filter, control };
    list.replaceChildren();
    skipped = 0;
    toggle.textContent = 'Stop';
    remember({ topicFilter: filter });
    draw();
    try {
      await stream('live/messages', { topicFilter: filter }, signal, receive);
      throw new Error('The broker has ended the stream');
    } catch (error) {
      if (signal.aborted) return;
      stop();
      render(state, problem(error));
    }
  }

  const filterInput = input('filter', { value: topicFilter ?? '#', required: true });
  const toggle = h('button.primary', 'Watch');
  const form = h('form.lookup', {
    onsubmit(event) {
      event.preventDefault();
      if (watching) stop();
      else start(filterInput.value);
    },
  }, h('label', h('span', 'Topic filter'), filterInput), toggle);
  if (topicFilter) start(topicFilter);
  else draw();
  return h('section', form, state, list);
}

function row({ time: at, topic, clientId, qos, retain, contentType, userProperties, payload: base64, payloadSize, decoded }) {
  const data = decode(base64);
  const properties = userProperties.map(({ name, value }) => `${name}: ${value}`);
  const about = [`QoS ${qos}`, retain && 'retained', contentType, ...properties].filter(Boolean);
  const details = h('details',
    h('summary', h('time', time(at)), h('span.id', topic), h('span.preview', decoded?.preview ?? preview(data))),
    h('p', 'From ', clientLink(clientId), ' to ', topicLink(topic), `, ${about.join(', ')}`));
  details.addEventListener('toggle', () => details.append(payload(data, payloadSize, decoded)), { once: true });
  return h('li', details);
}

const publisher = () => panel('Publish', publish,
  h('h2', 'Publish a message'),
  field('Topic', input('topic', { required: true, placeholder: 'test/hello' })),
  field('Payload', h('textarea', { name: 'payload', rows: 4, spellcheck: 'false' })),
  field('Delivery', select('qos', QOS, '1')),
  h('label.check', h('input', { type: 'checkbox', name: 'retain' }), 'Retain: also send it to later subscribers'),
  h('details', h('summary', 'MQTT 5 properties'),
    field('Content type', input('contentType', { placeholder: 'application/json' })),
    field('Expires after (seconds)', input('messageExpiryInterval', { type: 'number', min: 1 })),
    field('Response topic', input('responseTopic')),
    field('User properties', h('textarea', { name: 'userProperties', rows: 2, placeholder: 'name=value' }),
      'One per line.')));

async function publish(form) {
  const { reasonCode } = await request('POST', 'mqtt/publish', {}, message(form));
  return reasonCode === NO_SUBSCRIBERS
    ? notice('info', 'Published, but no subscription matches this topic.')
    : notice('ok', 'Published.');
}

function message(form) {
  const text = (name) => form.get(name) || undefined;
  const pairs = form.get('userProperties').split('\n').filter((line) => line.includes('='));
  return {
    topic: form.get('topic'),
    payload: form.get('payload'),
    encoding: 'TEXT',
    qos: Number(form.get('qos')),
    retain: form.has('retain'),
    properties: {
      contentType: text('contentType'),
      responseTopic: text('responseTopic'),
      messageExpiryInterval: text('messageExpiryInterval') && Number(text('messageExpiryInterval')),
      userProperties: pairs.map((line) => {
        const [name, ...value] = line.split('=');
        return { name, value: value.join('=') };
      }),
    },
  };
}
