// The dead-letter endpoints of the fake broker.

/** A replay or a discard returns a cursor after this many messages. */
const BATCH = 25;

/** 55 queues. The first three have 60 messages each. */
export function makeDeadLetters(odd) {
  const at = new Date().toISOString();
  return Array.from({ length: 55 }, (_, queue) => ({
    id: `0-${queue}`, destination: [odd.markup, odd.long][queue] ?? `pump-${queue}`, reason: 'rejected', since: at, latest: at,
    letters: Array.from({ length: queue < 3 ? 60 : 1 }, (_, i) => ({
      id: `0-${queue}-${i}`, topic: [odd.markup, odd.long][i] ?? `lost/${i}`, arrived_at: i ? at : null, bytes: 8,
      payload_preview: i ? odd.markup : null, detail: i ? odd.markup : null,
    })),
  }));
}

/** Answers a request. A replay to the original destination keeps the messages for which `state.keptCause(letter)` has a cause. */
export function deadLetterAnswer(state, method, action, query, paged) {
  if (action === 'budget') return { free_bytes: state.deadLetterRoom ?? 2 ** 40 };
  const isSelected = (queue) => ['id', 'destination'].every((name) => !query.has(name) || query.get(name) === queue[name]);
  const queues = state.deadLetters.filter((queue) => queue.letters.length && isSelected(queue));
  if (method === 'GET') {
    const rows = action === 'messages' ? queues.flatMap((queue) => queue.letters)
      : queues.map(({ letters, ...queue }) => ({ ...queue, messages: letters.length, bytes: letters.length * 8 }));
    return { ...paged(rows, query), total: undefined };
  }
  const [queue] = queues;
  const rest = queue.letters.slice(query.has('cursor') ? queue.letters.findIndex((letter) => letter.id === query.get('cursor')) : 0);
  const kept = {};
  const before = queue.letters.length;
  for (const letter of rest.slice(0, BATCH)) {
    const cause = action === 'replay' && !query.has('to') && state.keptCause?.(letter);
    if (cause) kept[cause] = (kept[cause] ?? 0) + 1;
    else queue.letters = queue.letters.filter((other) => other !== letter);
  }
  const [done, next] = [before - queue.letters.length, rest[BATCH]?.id ?? null];
  if (method === 'DELETE') return { discarded: done, next };
  state.includedExpired = query.get('include_expired');
  state.replayedTo = query.get('to');
  return { replayed: done, kept, next };
}
