// Commands for the user's shell. The console only shows them.

import { call, isProxied } from './api.js';
import { toHex, toText, visible } from './bytes.js';
import { html } from './ui.js';
import { useState } from './vendor/hooks.js';

/** @typedef {NonNullable<import('./messages.js').Backups['target']>} Target */

/** A word for a POSIX shell. zsh expands a leading "=". @param {string} word */
const quoted = (word) => (/^(?!=)[\w./:=@-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** @param {{ label: string, words: string[] }} props */
export function Command({ label, words }) {
  const text = visible(words.map(quoted).join(' '));
  const [last, setLast] = useState({ text: '', outcome: '' });
  const copy = () => navigator.clipboard.writeText(text).then(() => 'Copied', () => 'Not copied').then((outcome) => setLast({ text, outcome }));
  // Browsers have a clipboard only for HTTPS and loopback. Elsewhere, a click selects the whole command.
  return html`<div class="copyable"><pre class="value command" tabindex="0" aria-label=${label}>${text}</pre>
    ${navigator.clipboard && html`<button aria-live="polite" onClick=${copy}>${last.text === text ? last.outcome : 'Copy'}</button>`}</div>`;
}

/** The flags that name a prefix. It is in hex unless its text is sure to survive the clipboard and a terminal. @param {string} prefix */
export function prefixFlags(prefix) {
  if (prefix === '') return ['--all'];
  const text = toText(prefix);
  const isSafe = text !== null && text === visible(text).normalize() && !/^hex:|[^\S ]/.test(text);
  if (!isSafe) return ['--prefix', `hex:${toHex(prefix)}`];
  return text.startsWith('-') ? [`--prefix=${text}`] : ['--prefix', text];
}

/**
 * The flag that names the serving member, as in the advice of `kuorum status`: by the user's own URL, or else by the advertised one.
 * Through `kuorum console` only root learns a URL, and others get no flag.
 * @param {import('./messages.js').Identity} identity @param {AbortSignal} signal
 */
export async function endpointFlags(identity, signal) {
  if (!isProxied()) return [`--endpoints=${location.origin}`];
  const status = identity.is_root ? await call('Monitor/Status', {}, { signal }) : undefined;
  const url = status?.members.find((member) => member.id === status.member_id)?.client_urls?.[0];
  return url ? [`--endpoints=${url}`] : [];
}

/**
 * The flags that read the backups of a target. The user must replace the words in capitals. A restore's flags have another `prefix`.
 * @param {Target} target @param {AbortSignal} signal
 */
export async function sourceFlags({ directory = 'BACKUP_DIR', plugin, is_encrypted }, signal, prefix = '--') {
  const identity = is_encrypted ? [`${prefix}identity`, 'KEY_FILE'] : [];
  if (!plugin) return [`${prefix}from`, directory, ...identity];
  const { source = '', config = '{}', outside: { http = [], files = [] } = {} } = (await call('Plugins/Inspect', { name: plugin }, { signal })).plugin.current ?? {};
  const credentials = http.flatMap((it) => (it.credentials ? ['--credentials', `${it.name}=${it.credentials}`] : []));
  return [
    ...[`${prefix}from`, source.startsWith('builtin:') ? source : `${plugin}.wasm`, '--config-json', config.replace(/\n\s*/g, '')],
    ...http.flatMap((it) => ['--http', `${it.name}=${it.url}`]),
    ...(credentials.length > 0 ? [...credentials, '--credentials-file', 'CREDENTIALS_FILE'] : []),
    ...files.flatMap((it) => ['--files', `${it.name}=PATH`]),
    ...identity,
  ];
}
