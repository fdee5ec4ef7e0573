// The kinds of bridges and sinks, and the settings that the form offers as fields for each.

/**
 * @typedef {object} FieldSpec
 * @property {string} key
 * @property {string} label
 * @property {string | string[]} unset The value that an empty field stands for. A list has one item on each line.
 * @property {string[]} [choices]
 * @property {string} [hint]
 * @property {string} [placeholder]
 * @property {boolean} [required]
 * @property {boolean} [isSecret]
 */

/** @typedef {{ label: string, fields: FieldSpec[], implied?: Record<string, string> }} Kind */

/** @type {(scheme: string, rest: string, hint: string) => FieldSpec} */
const address = (scheme, rest, hint) => ({ key: 'address', label: 'Address', unset: [], required: true, placeholder: `${scheme}://${rest}`, hint });

const USERNAME = { key: 'username', label: 'User name', unset: 'none' };
const PASSWORD = { key: 'password', label: 'Password', unset: 'none', isSecret: true };
const TOKEN = { key: 'token', label: 'API token', unset: 'none', isSecret: true };
const CA = { key: 'ca', label: 'CA file', unset: 'system', hint: 'A path on the broker. By default, the system trust store is used.' };
const FILTER = { key: 'filter', label: 'Filter', unset: 'none', hint: 'Forwards only the messages that match, such as payload.temperature > 80.' };
const PRESETS = ['none', 'aws-iot', 'azure-iot-hub', 'azure-event-grid', 'clearblade', 'emqx-cloud', 'hivemq-cloud', 'mosquitto', 'the-things-stack', 'thingsboard'];

/** @type {Record<string, Kind>} */
export const KINDS = {
  mqtt: {
    label: 'MQTT broker',
    fields: [
      address('mqtts', 'hub.example:8883', 'The scheme is mqtt, mqtts, ws or wss. Put fallback addresses on further lines.'),
      USERNAME, PASSWORD,
      { key: 'client_id', label: 'Client identifier', unset: 'auto', placeholder: 'automatic' },
      { key: 'version', label: 'MQTT version', unset: 'auto', choices: ['auto', '5', '3.1.1', '3.1'] },
      { key: 'preset', label: 'Preset', unset: 'none', choices: PRESETS, hint: 'Applies the defaults of a known service.' },
      FILTER, CA,
      { key: 'certificate', label: 'Client certificate file', unset: 'none' },
      { key: 'key', label: 'Client key file', unset: 'none' },
    ],
  },
  http: {
    label: 'HTTP endpoint',
    fields: [
      address('https', 'hooks.example/mqtt', 'The URL that receives the POST requests.'),
      { key: 'format', label: 'Format', unset: 'json', choices: ['json', 'raw'], hint: 'A JSON object for each message, or the payload alone.' },
      TOKEN,
      { key: 'headers', label: 'Headers', unset: [], hint: 'One on each line, such as X-Site: plant7.' },
      FILTER, CA,
    ],
  },
  influx: {
    label: 'InfluxDB',
    implied: { format: 'influx' },
    fields: [
      address('https', 'influx.example/api/v2/write?org=home&bucket=plant', 'The URL of the write API.'), TOKEN,
      { key: 'influx_topic', label: 'Topic pattern', unset: 'none', hint: 'Maps topic levels to tags and the measurement, such as plant/{line}/{_measurement}.' },
      FILTER, CA,
    ],
  },
  postgres: {
    label: 'PostgreSQL',
    fields: [
      address('postgres', 'nightjar@db.example/plant', 'The URL with the user and the database.'), PASSWORD,
      { key: 'table', label: 'Table', unset: 'none', hint: 'Created if it is missing. Enter either a table or a statement.' },
      { key: 'statement', label: 'SQL statement', unset: 'none', hint: 'The parameters are $1 (time), $2 (topic), $3 (payload) and $4 (payload as JSON).' },
      FILTER, CA,
    ],
  },
  kafka: {
    label: 'Kafka',
    fields: [
      address('kafkas', 'one.example:9093,two.example:9093/plant', 'The bootstrap servers and the Kafka topic. The scheme kafka connects without TLS.'),
      { key: 'sasl_mechanism', label: 'SASL mechanism', unset: 'none', choices: ['none', 'PLAIN', 'SCRAM-SHA-256', 'SCRAM-SHA-512'] },
      USERNAME, PASSWORD,
      { key: 'compression', label: 'Compression', unset: 'none', choices: ['none', 'gzip', 'lz4', 'snappy'] },
      FILTER, CA,
    ],
  },
};

/**
 * The key in `KINDS` for a bridge.
 * @param {string} url
 * @param {unknown} [format]
 */
export function kindOf(url, format) {
  const kind = Object.keys(KINDS).find((key) => url.toLowerCase().startsWith(key)) ?? 'mqtt';
  return kind === 'http' && format === 'influx' ? 'influx' : kind;
}

/** @param {{ addresses: string[] }} bridge */
export const isSink = (bridge) => kindOf(bridge.addresses[0] ?? '') !== 'mqtt';
