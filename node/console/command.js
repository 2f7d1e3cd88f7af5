// Commands for the user's shell. The server builds each line, and the page only shows it.

import { call, isProxied, useLoad } from './api.js';
import { visible } from './bytes.js';
import { html, whenLoaded } from './ui.js';
import { useState } from './vendor/hooks.js';

/** @typedef {import('./messages.js').Identity} Identity */

/** With an identity, the command names the serving member. @param {{ label: string, wanted: import('./messages.js').Wanted, identity?: Identity }} props */
export function Command({ label, wanted, identity }) {
  const built = useLoad(async (signal) => {
    const endpoint = identity && (await endpointOf(identity, signal));
    const inspected = wanted.target?.plugin && (await settingsOf(wanted.target.plugin, signal));
    return call('command', { ...wanted, endpoint, inspected }, { signal });
  }, [wanted]);
  return whenLoaded(built, ({ line }) => html`<${Copyable} label=${label} text=${visible(line)} />`);
}

/** @param {{ label: string, text: string }} props */
function Copyable({ label, text }) {
  const [last, setLast] = useState({ text: '', outcome: '' });
  const copy = () => navigator.clipboard.writeText(text).then(() => 'Copied', () => 'Not copied').then((outcome) => setLast({ text, outcome }));
  // Browsers have a clipboard only for HTTPS and loopback. Elsewhere, a click selects the whole command.
  return html`<div class="copyable"><pre class="value command" tabindex="0" aria-label=${label}>${text}</pre>
    ${navigator.clipboard && html`<button type="button" aria-live="polite" onClick=${copy}>${last.text === text ? last.outcome : 'Copy'}</button>`}</div>`;
}

/**
 * The URL of the serving member, as in the advice of `kuorum status`: the user's own, or else the advertised one.
 * Through `kuorum console` only root learns a URL.
 * @param {Identity} identity @param {AbortSignal} signal
 */
async function endpointOf(identity, signal) {
  if (!isProxied()) return location.origin;
  const status = identity.is_root ? await call('Monitor/Status', {}, { signal }) : undefined;
  return status?.members?.find((member) => member.id === status.member_id)?.client_urls?.[0];
}

/** The part of a plugin's description that a command needs to run it. @param {string} name @param {AbortSignal} signal */
async function settingsOf(name, signal) {
  const { source, config, outside, limits } = (await call('Plugins/Inspect', { name }, { signal })).plugin.current ?? {};
  return { plugin: { current: { source, config, outside, limits } } };
}
