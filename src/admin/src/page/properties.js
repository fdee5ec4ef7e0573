// The MQTT 5 properties of a message: fields to enter them, and their text.

import { utf8, visible } from './format.js';
import { field, h } from './ui.js';

/**
 * @template Data
 * @typedef {{ contentType?: string, responseTopic?: string, correlationData?: Data, messageExpiry?: number,
 *   userProperties?: string[][] }} Properties
 */

const MAX_EXPIRY_SECONDS = 0xffff_ffff;

export function propertyFields() {
  const contentType = field('Content type', { placeholder: 'application/json', autocapitalize: 'none' });
  const expiry = field('Expiry (seconds)', { type: 'number', min: '1', max: MAX_EXPIRY_SECONDS });
  const responseTopic = field('Response topic', { autocapitalize: 'none' });
  const correlationData = field('Correlation data', { autocapitalize: 'none' });
  const pairs = field('User properties', { rows: 2, autocapitalize: 'none', hint: 'One on each line, such as site=plant7.' });
  const element = h('details', { class: 'properties' }, h('summary', {}, 'MQTT 5 properties'),
    h('div', { class: 'fields four' }, [contentType, expiry, responseTopic, correlationData].map((one) => one.element)), pairs.element);
  // A browser cannot point to an invalid field that is hidden.
  element.addEventListener('invalid', () => { element.open = true; }, true);
  return {
    element,
    /** @returns {Properties<string>} */
    values() {
      const userProperties = String(pairs.input.value).split('\n').filter((line) => line.trim()).map((line) => {
        const cut = line.indexOf('=');
        if (cut < 0) throw new Error('write each user property as name=value');
        return [line.slice(0, cut), line.slice(cut + 1)];
      });
      // The broker would end the connection.
      if (/[+#]/.test(responseTopic.input.value)) throw new Error('a response topic cannot contain + or #');
      return {
        contentType: contentType.input.value || undefined,
        responseTopic: responseTopic.input.value || undefined,
        correlationData: correlationData.input.value || undefined,
        messageExpiry: expiry.input.value === '' ? undefined : Number(expiry.input.value),
        userProperties: userProperties.length ? userProperties : undefined,
      };
    },
  };
}

/** @param {Properties<Uint8Array>} properties */
export function propertyText({ contentType, responseTopic, correlationData: data, messageExpiry, userProperties = [] }) {
  const named = [
    ['Content type', contentType], ['Expiry', messageExpiry === undefined ? undefined : `${messageExpiry} s`],
    ['Response topic', responseTopic], ['Correlation data', data && (utf8(data) ?? `0x${Array.from(data, (byte) => byte.toString(16).padStart(2, '0')).join('')}`)],
  ].filter(([, value]) => value !== undefined);
  return visible([...named.map((pair) => pair.join(': ')), ...userProperties.map((pair) => pair.join('='))].join(', ').slice(0, 2000));
}
