// What the broker remembers for the charts: the same in each tab, from all nodes.

import { api } from './api.js';

/** The spans to choose from, in seconds. */
export const SPANS = [['600', 'Last 10 minutes'], ['3600', 'Last hour'], ['86400', 'Last 24 hours']];

/** Asks for the charts' figures, no more often than there are new ones. */
export function figures() {
  let answer = null;
  let asked = 0;
  let of = null;
  return {
    async get(span, now = performance.now()) {
      if (answer && of === span && now - asked < answer.step_seconds * 1000) return answer;
      answer = await api('history', { parameters: { span } });
      asked = now;
      of = span;
      return answer;
    },
  };
}

/** One line: `[[when, value], …]`; where there was nothing it is broken. */
export function series(answer, name) {
  const since = answer.since ? Date.parse(answer.since) : 0;
  return (answer.series[name] || []).map((value, i) => [since + i * answer.step_seconds * 1000, value]).filter(([, value]) => value !== null);
}

/** Counters by reason, from which follows how often each happens now. */
export function recent() {
  const samples = [];
  return {
    add(status, now = Date.now()) {
      if (samples.length && samples[0].started !== status.started_at) samples.length = 0;
      const { dropped = {}, refused = {}, denied = {} } = status;
      samples.push({ at: now, started: status.started_at, dropped, refused, denied });
      while (samples.length > 2 && samples[0].at < now - 30_000) samples.shift();
    },
    /** How many a second were `dropped`, `refused` or `denied` for this reason, over the last half minute or what there is. */
    rate(kind, reason) {
      const [first] = samples;
      const last = samples.at(-1);
      if (!first || first === last) return 0;
      return (((last[kind][reason] || 0) - (first[kind][reason] || 0)) * 1000) / (last.at - first.at);
    },
  };
}
