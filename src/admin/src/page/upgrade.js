// The notice about an upgrade that is not finalized.

import { fullTime, visible } from './format.js';
import { h, say } from './ui.js';

/** @typedef {{rollback_release: string | null, finalizes_at: string | null, blocked_by: string[], waiting_features: string[]}} Upgrade */

/** @param {Upgrade} upgrade */
function deadlineText(upgrade) {
  if (upgrade.blocked_by.length) return `Finalization is blocked: ${visible(upgrade.blocked_by.join('; '))}.`;
  return upgrade.finalizes_at ? `Automatic finalization: ${fullTime(upgrade.finalizes_at)}.` : 'Automatic finalization is off.';
}

export function upgradeNotice() {
  const text = h('p');
  const element = h('section', { class: 'panel', 'aria-label': 'Upgrade' }, h('h2', {}, 'The upgrade is not finalized'), text,
    h('p', {}, 'To finalize it, run ', h('code', {}, 'nightjar ctl upgrade finalize'), '. You cannot roll back afterwards.'));
  element.hidden = true;
  return {
    element,
    /** @param {Upgrade | null | undefined} upgrade */
    update(upgrade) {
      element.hidden = !upgrade?.rollback_release;
      if (!upgrade?.rollback_release) return;
      const features = upgrade.waiting_features.join('; ') || 'none';
      say(text, `You can roll back to ${upgrade.rollback_release}. ${deadlineText(upgrade)} Features that wait for the upgrade: ${features}.`);
    },
  };
}
