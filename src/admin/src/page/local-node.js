// Requests for data that each node keeps for itself. Behind a load balancer, consecutive requests reach different nodes, so
// these requests name the node that answered first, for as long as it responds.

import { api } from './api.js';

/** @type {Promise<string | null> | null} */
let chosen = null;

/** The name of the node whose own data the dashboard shows. `null` on a standalone broker. */
export function localNode() {
  chosen ??= api('nodes').then((/** @type {{ this: boolean, name: string | null }[]} */ all) => all.find((node) => node.this)?.name ?? null, (error) => {
    chosen = null;
    throw error;
  });
  return chosen;
}

/**
 * Chooses another node if the current one is among these.
 * @param {(string | null)[]} names
 */
export async function avoidNodes(names) {
  const before = localNode();
  if (names.includes(await before) && chosen === before) chosen = null;
}

/**
 * Reads `path` from the local node, or from its replacement if it has failed or left the cluster.
 * @param {string} path
 */
export async function readLocal(path) {
  const node = await localNode();
  try {
    return await api(path, { parameters: { node } });
  } catch (error) {
    if (node === null || ![0, 404, 502].includes(/** @type {{ status: number }} */ (error).status)) throw error;
    await avoidNodes([node]);
    const next = await localNode();
    if (next === node) throw error;
    return api(path, { parameters: { node: next } });
  }
}
