// Saves only what the user has changed in a form, although others may have changed the same object meanwhile.

import { visible } from './format.js';

/** @type {(one: unknown, other: unknown) => boolean} */
const same = (one, other) => JSON.stringify(one) === JSON.stringify(other);

/** @type {(list: unknown[], item: unknown) => boolean} */
const has = (list, item) => list.some((other) => same(other, item));

/**
 * Applies the user's additions and removals to the present list. Returns `undefined` if the user has replaced an item
 * that is gone, because the replacement would bring it back.
 * @param {unknown[]} before
 * @param {unknown[]} edited
 * @param {unknown[]} present
 */
function mergeLists(before, edited, present) {
  const hasAdded = edited.some((item) => !has(before, item));
  if (hasAdded && before.some((item) => !has(edited, item) && !has(present, item))) return undefined;
  const own = edited.filter((item) => has(present, item) || !has(before, item));
  return [...own, ...present.filter((item) => !has(before, item) && !has(edited, item))];
}

/**
 * The fields to send. Throws if someone else has changed one of them in a way that conflicts.
 * @param {Record<string, unknown>} before What the form showed at first.
 * @param {Record<string, unknown>} edited What it shows now.
 * @param {() => Promise<Record<string, unknown>>} readPresent Reads the same fields from the broker.
 * @returns {Promise<Record<string, unknown>>}
 */
export async function ownChanges(before, edited, readPresent) {
  const present = await readPresent();
  return Object.fromEntries(Object.entries(edited).filter(([key, value]) => !same(value, before[key])).map(([key, value]) => {
    const [old, now] = [before[key], present[key]];
    if (same(now, old) || same(now, value)) return [key, value];
    const merged = Array.isArray(old) && Array.isArray(value) && Array.isArray(now) ? mergeLists(old, value, now) : undefined;
    if (merged) return [key, merged];
    throw new Error(`someone else has changed ${visible(key)} since this form was opened, so nothing was saved. Reload the page, and edit it again`);
  }));
}
