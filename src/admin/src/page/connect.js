// Tells the owner of an empty broker how to connect a device.

import { visible } from './format.js';
import { readLocal } from './local-node.js';
import { h, panel } from './ui.js';

/** @typedef {{ address: string, transports: string[], tls: boolean, anonymous: boolean, anonymous_only_local: boolean }} Listener */

/** @param {Listener} listener */
function endpoint(listener) {
  const [, bound = '', port = ''] = /^\[?(.*?)\]?:(\d+)$/.exec(listener.address) ?? [];
  // The browser has reached this machine by a name that devices can probably use too.
  const host = ['0.0.0.0', '::'].includes(bound) ? location.hostname.replace(/[[\]]/g, '') : bound;
  return { ...listener, host, port, isLocal: /^(127\.|::1$)/.test(bound) };
}

/** @param {ReturnType<typeof endpoint>} listener */
function describe({ host, port, transports, tls, anonymous, anonymous_only_local: onlyLocal, isLocal }) {
  const urls = transports.map((transport) => `${transport === 'websocket' ? 'ws' : 'mqtt'}${tls ? 's' : ''}://${host.includes(':') ? `[${host}]` : host}:${port}`);
  const withoutLogin = onlyLocal && !isLocal ? ' needs a login, except from the broker’s own machine.' : ' needs no login.';
  return h('li', {}, h('strong', {}, visible(urls.join(' or '))), anonymous ? withoutLogin : ' needs a login.',
    isLocal && ' It accepts connections only from the broker’s own machine.');
}

/** @param {Listener[]} all */
function instructions(all) {
  const listeners = all.map(endpoint).filter(({ port }) => port);
  const example = listeners.filter(({ transports }) => transports.includes('mqtt')).sort((one, other) => Number(one.tls) - Number(other.tls))[0];
  const command = example && ['mosquitto_pub -h', example.host, '-p', example.port, example.tls && '--cafile CA_FILE', !example.anonymous && '-u USER -P PASSWORD', '-t test/hello -m 21.5 -r'];
  return [
    h('p', {}, listeners.length ? 'No device is connected. Point an MQTT client at this broker:' : 'This node has no network listener. Add one to the configuration.'),
    h('ul', {}, listeners.map(describe)),
    listeners.some(({ anonymous }) => !anonymous) && h('p', {}, 'A device cannot use your dashboard login. Create an ', h('a', { href: '#/users' }, 'MQTT user'), ' with a role for it, unless another login method is configured.'),
    listeners.length > 0 && listeners.every(({ isLocal }) => isLocal) && h('p', {}, 'For devices on other machines, give a listener an address such as 0.0.0.0:1883, and set up logins.'),
    command && h('pre', { class: 'payload', tabindex: '0', 'aria-label': 'Example command' }, visible(command.filter(Boolean).join(' '))),
    h('p', {}, 'Messages appear under ', h('a', { href: '#/topics' }, 'Topics'), '. The manual continues in ', h('code', {}, 'docs/getting-started.md'),
      ', which is in the release archive, and in /usr/share/doc/nightjar with the Debian package.'),
  ].filter(Boolean);
}

export function connectPanel() {
  const content = h('div', { class: 'connect' });
  const element = panel('Connect a device', content);
  element.hidden = true;
  let shown = '';
  return {
    element,
    /** @param {boolean} isEmpty */
    async update(isEmpty) {
      const parts = isEmpty ? instructions(await readLocal('listeners')) : [];
      const text = parts.map((part) => part.textContent).join();
      // Unchanged text stays, because the user may be selecting it.
      if (text !== shown) content.replaceChildren(...parts);
      [shown, element.hidden] = [text, !isEmpty];
    },
  };
}
