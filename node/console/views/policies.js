// The plugins, and one plugin with its revisions, its verdicts, and the buttons that change its mode.

import { call, stream, useAction, useCall, useLoad, useStream } from '../api.js';
import { fromText, fromWire, show, showLines, toHex, visible } from '../bytes.js';
import { Command } from '../command.js';
import { enumName, number, plural, size, time, timeOfDay } from '../format.js';
import { href } from '../route.js';
import { Badge, Card, Confirm, Empty, Facts, Failure, KeyLink, Notice, Table, html, useFeed, whenLoaded } from '../ui.js';
import { Hidden, ValueDiff, isSecret, linesOf } from '../value.js';
import { useState } from '../vendor/hooks.js';
import { Missing, RefusalTable } from './activity.js';

/** @typedef {import('../messages.js').Revision} Revision */
/** @typedef {import('../messages.js').Inspected} Inspected */
/** @typedef {import('../messages.js').Standing} Standing */
/** @typedef {import('../messages.js').TailLine} TailLine */
/** @typedef {{ verb: keyof typeof CHANGES, revision: Revision, seen: Inspected }} Question */

const POLL_MS = 2_000;
/** The history reaches back a month, with this many plans, verdicts and log lines of each member. */
const HISTORY_MS = 30 * 86_400_000;
const HISTORY_LINES_MAX = 10;
/** A script has at most this size, and does not begin as a component does. */
const SCRIPT_BYTES_MAX = 1 << 20;
const WASM_MAGIC = '\0asm';
/** Each change with the mode that it sets, and its effect. */
const CHANGES = {
  Activate: ['PLUGIN_MODE_ENFORCE', 'All members will enforce it, from the next write on.'],
  Shadow: ['PLUGIN_MODE_SHADOW', 'Members will call it and record its verdicts, but not enforce them.'],
  'Turn off': ['PLUGIN_MODE_OFF', 'Members will stop calling it.'],
  'Roll back': ['', 'It takes the place of the current revision, in the same mode.'],
};

/** @param {{ mode?: string }} props */
function Mode({ mode }) {
  const name = enumName(mode, 'off');
  return html`<${Badge} tone=${{ enforce: 'ok', shadow: 'accent' }[name]}>${name === 'enforce' ? 'enforced' : name}<//>`;
}

/** @param {Standing[] | undefined} standings @param {string} name @param {Revision} [revision] */
const standingOf = (standings, name, revision) => standings?.find((it) => it.name === name && it.revision === revision?.number);

/** @param {Standing} [standing] */
const healthOf = (standing) => (standing?.backup_failures ? 'backups fail' : standing?.backup_loss ? 'backups lost'
  : standing?.health === 'PLUGIN_HEALTH_OK' && standing.call_failures?.some((it) => it.is_ongoing) ? 'failing'
  : enumName(standing?.health, 'preparing').replace('tried', 'quarantined'));

/** Whether a member could not prepare a revision. @param {Revision} revision */
export const hasFailed = (revision) => Boolean(revision.acks?.some((ack) => ack.failure));

/** @param {string} health */
const toneOf = (health) => ({ ok: 'ok', preparing: '' })[health] ?? 'critical';

export function Policies() {
  const draw = (/** @type {import('../messages.js').Plugins} */ { plugins, standings }) => {
    if (!plugins) {
      return html`<${Empty}>No plugin is loaded. Upload one, or run <code>kuorum plugin builtins</code> to see those that come with Kuorum.<//>`;
    }
    const slot = (/** @type {Revision | undefined} */ it) => (it ? html`${it.number} ${hasFailed(it) ? html`<${Badge} tone="critical">failed<//>` : html`<${Mode} mode=${it.mode} />`}` : '–');
    const rows = plugins.map(({ name, current, candidate }) => {
      const standing = standingOf(standings, name, current ?? candidate);
      return [
        html`<a href=${href('policy', { name })}><b>${name}</b></a><small class="muted block">${visible(standing?.description)}</small>`,
        standing?.kinds?.join(', '),
        slot(current),
        slot(candidate),
        html`<${Badge} tone=${toneOf(healthOf(standing))}>${healthOf(standing)}<//>`,
      ];
    });
    return html`<${Table} label="Plugins" columns=${['*Plugin', 'Kind?', 'Current', 'Candidate', 'Health']} rows=${rows} />`;
  };
  return html`<div class="heading"><h1>Policies</h1><a class="button primary" href=${href('upload')}>Upload a plugin</a></div>
    <section class="card">${whenLoaded(useCall('Plugins/List', { serializable: true }, POLL_MS), draw)}</section>`;
}

/** @param {import('../ui.js').ViewProps} props */
export function Policy({ params: { name = '' }, identity }) {
  const inspected = useCall('Plugins/Inspect', { name, history_ms: HISTORY_MS, history_lines_max: HISTORY_LINES_MAX }, POLL_MS);
  const status = useCall('Monitor/Status', {}, 2 * POLL_MS);
  const [question, setQuestion] = useState(/** @type {Question | undefined} */ (undefined));
  const draw = (/** @type {Inspected} */ seen) => {
    const { current, candidate, previous, changes = [] } = seen.plugin;
    const standing = standingOf(seen.standings, name, current ?? candidate);
    const slots = /** @type {[string, Revision | undefined][]} */ ([['Candidate', candidate], ['Current', current], ['Previous', previous]]);
    const ask = (/** @type {Question['verb']} */ verb, /** @type {Revision} */ revision) => setQuestion({ verb, revision, seen });
    const shadowed = [candidate, current].filter((it) => it?.mode === 'PLUGIN_MODE_SHADOW').map((it) => it?.number);
    const change = (/** @type {typeof changes[0]} */ it) => [time(it.at_ms), it.change, it.revision ?? '', visible(it.user ?? it.remote)];
    return html`<p class="muted">${[standing?.kinds?.join(', '), visible(standing?.description)].filter(Boolean).join(' · ')}</p>
      ${standing?.backup_loss && html`<${Notice} tone="critical" title="Backups are lost:">${visible(standing.backup_loss)}<//>`}
      ${standing?.backup_failures?.map((it) => html`<${Notice} tone="critical" title="Backups fail on ${visible(it.member_name)}:">${visible(it.cause)}<//>`)}
      <div class="columns">${slots.map(([slot, revision]) => revision &&
        html`<${RevisionCard} key=${revision.number} slot=${slot} revision=${revision} seen=${seen} members=${status.data?.members} ask=${ask} />`)}</div>
      ${shadowed.length > 0 && standing?.kinds?.includes('admission') && html`<${WouldRefuse} name=${name} revisions=${shadowed} />`}
      <${History} history=${seen.history} />
      <${Verdicts} name=${name} member=${identity.member} />
      <${Card} title="Changes"><${Table} label="Changes" columns=${['Time', 'Change', '>Revision?', '*By?']} rows=${changes.map(change).reverse()} /><//>`;
  };
  return html`<div class="heading">
      <h1 class="path"><a class="top" href=${href('policies')}>Policies</a>${show(name)}</h1>
      ${inspected.data && html`<div class="buttons"><a class="button" href=${href('upload', { from: name })}>Change configuration</a><a class="button" href=${href('upload')}>Upload a revision</a></div>`}
    </div>
    ${whenLoaded(inspected, draw)}
    ${question && html`<${question.verb === 'Activate' ? ActivateDialog : ChangeDialog} question=${question} onChange=${inspected.reload} onClose=${() => setQuestion(undefined)} />`}`;
}

/**
 * @param {{ slot: string, revision: Revision, seen: Inspected, members?: import('../messages.js').Member[],
 *   ask: (verb: Question['verb'], revision: Revision) => void }} props
 */
function RevisionCard({ slot, revision, seen, members, ask }) {
  const [isShown, setShown] = useState(false);
  const { name } = seen.plugin;
  const [mode, config] = [revision.mode ?? 'PLUGIN_MODE_OFF', fromText(revision.config ?? '{}')];
  const verbs = /** @type {Question['verb'][]} */ (slot === 'Previous' ? ['Roll back'] : ['Shadow', 'Activate', 'Turn off']);
  const health = seen.members.toSorted((a, b) => (a.name ?? '').localeCompare(b.name ?? '')).map(({ ID, name: member }) => {
    const ack = revision.acks?.find((it) => it.member_ID === ID);
    const report = members?.find((it) => it.id === ID);
    const standing = standingOf(report?.report?.standings, name, revision);
    let state = !ack ? 'preparing' : ack.failure ? 'failed' : 'ok';
    if (state === 'ok' && standing?.health) state = healthOf(standing);
    if (report && !report.is_reachable) state = 'unreachable';
    return html`<${Badge} tone=${toneOf(state)}>${visible(member)}: ${state}<//> `;
  });
  const failures = new Set(revision.acks?.flatMap((ack) => ack.failure ?? ack.unusable ?? []));
  const { http = [], files = [] } = revision.outside ?? {};
  const grants = [...http.map((it) => `${it.name}=${it.url}`), ...files.map((it) => `${it.name}=${it.directory}`)];
  return html`<${Card} title="${slot}: revision ${revision.number}" aside=${html`<${Mode} mode=${revision.mode} />`}>
    ${[...failures].map((failure) => html`<${Notice} tone="critical" title="It can't be activated:">${visible(failure)}<//>`)}
    <${Findings} standing=${standingOf(seen.standings, name, revision)} />
    <${Facts} facts=${[
      ['Health', health],
      ['Version', visible(standingOf(seen.standings, name, revision)?.version)],
      ['Component', html`<span class="key">${toHex(fromWire(revision.sha256)).slice(0, 12)}</span>, ${size(revision.component_bytes)}${revision.signature && ', signed'}`],
      ['Source', visible(revision.source)],
      ['Reads', revision.kv_read?.map((prefix) => show(fromWire(prefix)) || 'all keys').join(', ')],
      ['Reaches', visible(grants.join(', '))],
    ]} />
    ${isSecret('', config) && !isShown ? html`<${Hidden} onShow=${() => setShown(true)} />`
      : html`<pre class="value config" tabindex="0" aria-label="Configuration">${linesOf(config, 'json')}</pre>`}
    <${Script} name=${name} revision=${revision} />
    <div class="buttons">${verbs.filter((verb) => CHANGES[verb][0] !== mode).map((verb) => html`<button onClick=${() => ask(verb, revision)}>${verb}…</button>`)}</div>
  <//>`;
}

/** The source of a revision, or null if it is compiled. @param {string} name @param {Revision} revision @param {AbortSignal} signal */
async function scriptOf(name, revision, signal) {
  if (number(revision.component_bytes) > SCRIPT_BYTES_MAX) return null;
  let source = '';
  for await (const { chunk } of stream('Plugins/Export', [{ name, revision: revision.number }], signal)) source += fromWire(chunk);
  return source.startsWith(WASM_MAGIC) ? null : source;
}

/** The lines have numbers, since a failure names its line. @param {{ name: string, revision: Revision }} props */
function Script({ name, revision }) {
  const [isShown, setShown] = useState(false);
  const draw = (/** @type {string | null} */ source) => {
    if (source === null) return html`<p class="muted">This is a compiled component, which has no script to show.</p>`;
    if (isSecret('', source) && !isShown) return html`<${Hidden} onShow=${() => setShown(true)} />`;
    const lines = showLines(source.replaceAll('\r\n', '\n').replace(/\n$/, '')).split('\n');
    return html`<div class="value script" tabindex="0">
      <pre class="muted" aria-hidden="true">${lines.map((_, at) => at + 1).join('\n')}</pre><pre aria-label="Script">${lines.join('\n')}</pre>
    </div>`;
  };
  return whenLoaded(useLoad((signal) => scriptOf(name, revision, signal), [name, revision.sha256]), draw);
}

/** The last failure of a revision on any member, its likely mistakes, and its notices. @param {{ standing?: Standing }} props */
function Findings({ standing }) {
  const failure = standing?.call_failures?.[0];
  return html`${failure && html`<${Notice} tone=${failure.is_ongoing ? 'critical' : 'warning'}
      title="${failure.is_ongoing ? 'It fails' : 'It last failed'} on ${visible(failure.member_name)} (${failure.kind}, ${time(failure.last_ms)}):">${visible(failure.text)}<//>`}
    ${standing?.warnings?.map((text) => html`<${Notice} tone="warning" title="A likely mistake:">${visible(text)}<//>`)}
    ${standing?.notices?.flatMap((raised) => raised.notices ?? []).map((it) =>
      html`<${Notice} tone=${it.severity === 'critical' ? 'critical' : 'warning'} title="Notice ${visible(it.name)}:">${visible(it.text)}<//>`)}`;
}

/** @typedef {{ question: Question, onChange: () => void, onClose: () => void }} DialogProps */

/** Tries the revision, and shows what it would do first. @param {DialogProps} props */
function ActivateDialog(props) {
  const { data, error } = useCall('Plugins/Trial', { name: props.question.seen.plugin.name, revision: props.question.revision.number });
  const [isForced, setForced] = useState(false);
  const needsForce = Boolean(error ?? data?.objections);
  return html`<${ChangeDialog} ...${props} isDisabled=${needsForce ? !isForced : !data}>
    <${Failure} error=${error} />
    ${data?.plans?.map((plan) => html`<p>It would first ${visible(plan.text)}.</p>
      ${plan.before && html`<p>Before: ${visible(plan.before.text)}.</p>`}
      ${plan.after && html`<p>After: ${visible(plan.after.text)}.</p>`}`)}
    ${data?.existing_keys && html`<p>It would ${visible(data.existing_keys.text)}.</p>`}
    ${data?.objections?.map((text) => html`<${Notice} tone="critical" title="The preflight check failed:">${visible(text)}<//>`)}
    ${data?.warnings?.map((text) => html`<${Notice} tone="warning" title="Warning:">${visible(text)}<//>`)}
    ${needsForce && html`<label class="check"><input type="checkbox" checked=${isForced} onChange=${() => setForced(!isForced)} /> Enforce it all the same</label>`}
  <//>`;
}

/** The change is refused if the policies are no longer those that the user saw. @param {DialogProps & { isDisabled?: boolean, children?: unknown }} props */
function ChangeDialog({ question: { verb, revision, seen }, onChange, onClose, isDisabled, children }) {
  const [allowsMissing, setAllowsMissing] = useState(false);
  const action = useAction();
  const [[mode, effect], { name, current }] = [CHANGES[verb], seen.plugin];
  const confirm = async () => {
    const request = { name, expected_policy_epoch: seen.policy_epoch ?? 0, allow_missing_members: allowsMissing };
    await (mode ? call('Plugins/SetMode', { ...request, mode, revision: revision.number }) : call('Plugins/Rollback', request));
    onChange();
    onClose();
  };
  const replaces = current && current !== revision && (verb === 'Activate' || verb === 'Roll back');
  const endsEnforcement = revision.mode === 'PLUGIN_MODE_ENFORCE';
  const unready = seen.members.length - (revision.acks ?? []).filter((ack) => !ack.failure).length;
  const [before, after] = [current, revision].map((it) => fromText(it?.config ?? '{}'));
  return html`<${Confirm} title="${verb} ${verb === 'Roll back' ? 'to ' : ''}revision ${revision.number} of ${name}?" verb=${verb} isDangerous=${endsEnforcement}
    isDisabled=${isDisabled} action=${action} onConfirm=${() => action.run(confirm)} onClose=${onClose}>
    <p>${effect} ${endsEnforcement && html`<b>Its policy will no longer be enforced.</b>`}</p>
    ${endsEnforcement && standingOf(seen.standings, name, revision)?.kinds?.includes('compaction') &&
      html`<p>From feature level 7 on, the history that it has kept is held until another compaction plugin decides, the quota is near, or you run the command below. Below that level, <code>--auto-compaction-retention</code> applies at once.</p>
        <${Command} label="Command that releases the history" wanted=${{ action: 'accept-loss', plugin: name }} />`}
    ${replaces && html`<p>It replaces revision ${current.number}, with ${current.sha256 === revision.sha256 ? 'the same' : 'another'} component${before === after && ' and the same configuration'}.</p>`}
    ${replaces && before !== after && !isSecret('', before + after) && html`<${ValueDiff} before=${before} after=${after} />`}
    ${children}
    ${unready > 0 && verb !== 'Turn off' && html`<label class="check"><input type="checkbox" checked=${allowsMissing} onChange=${() => setAllowsMissing(!allowsMissing)} />
      Go on, although it is not ready on ${plural(unready, 'member')}</label>`}
  <//>`;
}

/** @param {{ name: string, revisions: (string | undefined)[] }} props */
function WouldRefuse({ name, revisions }) {
  const draw = (/** @type {import('../messages.js').Refusals} */ { shadow, missing }) => html`<${Missing} members=${missing} />
    <${RefusalTable} writes=${shadow?.filter((it) => it.plugin === name && revisions.includes(it.revision))} empty="It has refused no recent write." />`;
  return html`<${Card} title="What it would refuse" aside="in shadow, on all members">${whenLoaded(useCall('Monitor/Refusals', {}, POLL_MS), draw)}<//>`;
}

/** The recent decisions and log lines of all members. @param {{ history?: Inspected['history'] }} props */
function History({ history: { lines = [], gaps = [] } = {} }) {
  const row = (/** @type {TailLine} */ line) => [
    time(line.unix_ms),
    visible(line.member_name),
    html`<${Outcome} line=${line} />`,
    line.revision,
    html`${line.operation} ${line.key && show(fromWire(line.key))}<span class="block">${visible(line.text)}</span>
      ${line.inputs && html`<small class="muted block">Given ${visible(line.inputs)}. Next call: ${time(line.next_call_ms)}.</small>`}
      ${line.repeats && html`<small class="muted block">${number(line.repeats) + 1} times since ${time(line.first_ms)}</small>`}`,
  ];
  return html`<${Card} title="Recent decisions" aside="on all members">
    ${gaps.map((gap) => html`<${Notice} tone="warning" title="Incomplete:">${visible(gap)}<//>`)}
    ${lines.length > 0 ? html`<div class="feed"><${Table} label="Recent decisions" columns=${['Time', 'Member?', 'What', 'Revision?', '*Details']} rows=${lines.map(row).reverse()} /></div>`
      : html`<${Empty}>None yet. Allowed writes are not kept.<//>`}
  <//>`;
}

/** @param {{ line: TailLine }} props */
function Outcome({ line }) {
  const what = line.what ? enumName(line.what, '') : (line.verdict ?? '');
  const text = line.mode === 'PLUGIN_MODE_SHADOW' && ['deny', 'plan'].includes(what) ? `would ${what}` : (line.level ?? what);
  return html`<${Badge} tone=${{ allow: 'ok', warn: 'warning', deny: 'critical', failure: 'critical' }[what]}>${text}<//>`;
}

/** @param {{ name: string, member?: string }} props */
function Verdicts({ name, member }) {
  const [lines, add] = /** @type {ReturnType<typeof useFeed<TailLine>>} */ (useFeed());
  const [isOn, setOn] = useState(true);
  const [hidesAllowed, setHidesAllowed] = useState(false);
  const receive = (/** @type {TailLine} */ line) => void ((hidesAllowed && line.verdict === 'allow' && !line.what) || add(line));
  const error = useStream('Plugins/Tail', () => [{ name }], receive, isOn);
  const row = (/** @type {TailLine} */ line) => {
    const isShadow = line.mode === 'PLUGIN_MODE_SHADOW';
    return [
      timeOfDay(line.unix_ms),
      html`<${Outcome} line=${line} />`,
      `${line.revision}${isShadow ? ' (shadow)' : ''}`,
      html`${line.operation} ${line.key && html`<${KeyLink} name=${fromWire(line.key)} isPrefix=${line.operation === 'delete-range'} />`}
        <span class="block">${visible(line.text)}</span>
        ${number(line.left_out) > 0 && html`<small class="muted">${plural(line.left_out, 'line')} before this one left out</small>`}`,
    ];
  };
  const controls = html`<label class="check"><input type="checkbox" checked=${hidesAllowed} onChange=${() => setHidesAllowed(!hidesAllowed)} /> Skip allowed</label>
    <button onClick=${() => setOn(!isOn)}>${isOn ? 'Pause' : 'Resume'}</button>`;
  return html`<${Card} title="Verdicts on ${visible(member)}, as they happen" aside=${controls}>
    <${Failure} error=${error} />
    ${lines.length > 0 ? html`<div class="feed"><${Table} label="Verdicts" columns=${['UTC?', 'Verdict', 'Revision?', '*Request']} rows=${lines.map(row)} /></div>`
      : html`<${Empty}>${isOn ? 'None yet. A member checks the writes that it receives itself, and only the leader asks for compaction and quota plans.' : 'Paused.'}<//>`}
  <//>`;
}
