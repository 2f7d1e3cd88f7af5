// The frame of the console: navigation, login, theme, and the banner for a lost connection.

import { call, isProxied, noteStalled, redeemLink, useLoad } from './api.js';
import { visible } from './bytes.js';
import { enumName } from './format.js';
import { ownGroup } from './problems.js';
import { NAVIGATED, currentRoute, href } from './route.js';
import { Empty, Failure, Notice, Tabs, html, sentence } from './ui.js';
import { useEffect, useErrorBoundary, useLayoutEffect, useRef, useState } from './vendor/hooks.js';
import { render } from './vendor/preact.js';
import { Activity } from './views/activity.js';
import { Backups } from './views/backups.js';
import { Changes } from './views/changes.js';
import { Edit } from './views/edit.js';
import { Key } from './views/key.js';
import { Keys } from './views/keys.js';
import { Leases } from './views/leases.js';
import { Login } from './views/login.js';
import { MemberPage } from './views/member.js';
import { Overview, otherMembers } from './views/overview.js';
import { Policies, Policy } from './views/policies.js';
import { Search } from './views/search.js';
import { Space } from './views/space.js';
import { Undo } from './views/undo.js';
import { Upload } from './views/upload.js';

/** @typedef {import('./ui.js').ViewProps} ViewProps */

/** The poll also keeps the login token from expiring while the page is shown. */
const POLL_MS = 2_000;
const POLL_TIMEOUT_MS = 8_000;
const THEME = 'kuorum-theme';
const SECTIONS = ['Overview', 'Keys', 'Activity', 'Policies', 'Backups'];
const OPEN_TO_ALL = ['Keys', 'Activity'];
const ROOT_ONLY = ['Policies', 'Backups'];

/** Each view with its section, and the parameters that make it another page. */
const VIEWS = new Map(
  /** @type {[string, [(props: ViewProps) => import('./ui.js').View, string, string[]]][]} */ ([
    ['overview', [Overview, 'Overview', []]],
    ['member', [MemberPage, 'Overview', ['id']]],
    ['keys', [Keys, 'Keys', ['prefix', 'start']]],
    ['space', [Space, 'Keys', ['prefix']]],
    ['search', [Search, 'Keys', ['prefix']]],
    ['changes', [Changes, 'Keys', ['prefix']]],
    ['undo', [Undo, 'Keys', ['prefix']]],
    ['leases', [Leases, 'Keys', ['id', 'page']]],
    ['key', [Key, 'Keys', ['key']]],
    ['edit', [Edit, 'Keys', ['key', 'prefix']]],
    ['activity', [Activity, 'Activity', ['prefix']]],
    ['policies', [Policies, 'Policies', []]],
    ['policy', [Policy, 'Policies', ['name']]],
    ['upload', [Upload, 'Policies', ['from']]],
    ['backups', [Backups, 'Backups', []]],
  ]),
);

function App() {
  const [{ view, params }, setRoute] = useState(currentRoute);
  useLayoutEffect(() => {
    const follow = () => setRoute(currentRoute());
    addEventListener(NAVIGATED, follow);
    addEventListener('hashchange', () => redeemLink().then(follow));
  }, []);
  const polled = useLoad((signal) => call('Monitor/Identity', {}, { signal, timeoutMs: POLL_TIMEOUT_MS }), [], POLL_MS);
  const { data: identity, error } = polled;
  noteStalled(Boolean(identity?.is_stalled));
  const isKnown = Boolean(identity?.is_root || identity?.user);
  // In an outage nobody can log in, but `kuorum console` still has the answer of `kuorum status`.
  const hasOnlyStatus = isProxied() && !isKnown && Boolean(identity ? identity.is_stalled : error?.isUnavailable);
  const needsLogin = !hasOnlyStatus && Boolean(error?.needsLogin || (identity && !isKnown));
  const sections = hasOnlyStatus ? ['Overview'] : sectionsOf(identity);
  const hasOverview = sections.includes('Overview');
  const name = view || (hasOverview ? 'overview' : 'keys');
  const [Page, section, identifying = []] = VIEWS.get(name) ?? [];
  const page = JSON.stringify([name, identity?.user, identifying.map((param) => params[param])]);

  const main = useRef(/** @type {HTMLElement | null} */ (null));
  useEffect(() => {
    document.title = [section, visible(identity?.member), 'Kuorum'].filter(Boolean).join(' · ');
  }, [section, identity?.member]);
  const shown = useRef('');
  useLayoutEffect(() => {
    // Keyboards and screen readers continue at the new page, unless it has taken the focus itself.
    if (shown.current && !main.current?.contains(document.activeElement)) main.current?.focus({ preventScroll: true });
    shown.current = isKnown ? page : '';
    scrollTo(0, 0);
  }, [page]);

  let content;
  if (!isKnown && !hasOnlyStatus) content = !error && html`<p class="empty loading" role="status">Loading…</p>`;
  else if (!Page || !section) content = html`<h1>No such page</h1><${Empty}>Choose a section above.<//>`;
  else if (hasOnlyStatus && section !== 'Overview') content = html`<h1>${section}</h1><${Empty}>This page needs a member that serves.<//>`;
  // The overview is not refused here, since the member's own refusal says how to get the role.
  else if (ROOT_ONLY.includes(section) && !identity?.is_root) {
    content = html`<h1>${section}</h1><${Notice} title="Refused.">This page needs the role root, and ${visible(identity?.user)} does not have it.<//>`;
  } else content = html`<${Boundary} key=${page}><${Page} params=${params} identity=${identity} /><//>`;

  const health = error ? 'unknown' : identity?.is_stalled ? 'critical' : enumName(identity?.health, 'unknown');
  const tabs = sections.map((it) => [it, href(it.toLowerCase()), it === section]);
  return html`
    <button class="skip" onClick=${() => main.current?.focus()}>Skip to content</button>
    <header class="top">
      <a class="brand" href="#/"><img src="icon.svg" alt="" />Kuorum</a>
      ${(isKnown || hasOnlyStatus) && !needsLogin && html`<${Tabs} kind="sections" label="Sections" tabs=${tabs} />`}
      <div class="who">
        ${isKnown && !needsLogin && html`<a class="health ${health}" href=${href('overview')}><i class="dot" />${health === 'ok' ? 'healthy' : health}</a>`}
        ${identity?.member && html`<span class="member">via ${visible(identity.member)}</span>`}
        ${identity?.user && html`<span class="user">${visible(identity.user)}</span><button class="plain" onClick=${() => location.reload()}>Log out</button>`}
        <${ThemeSwitch} />
      </div>
    </header>
    <main ref=${main} tabindex="-1">
      ${hasOnlyStatus && !error?.isDisconnected
        ? html`<${Notice} title="Only the overview is available.">The other pages return once a member accepts a login.<//>`
        : error && !needsLogin && html`<${Banner} error=${error} hasData=${isKnown} />`}
      ${identity && !error && !(hasOverview && section === 'Overview') && html`<${WorstProblem} identity=${identity} />`}
      ${needsLogin && html`<${Login} expiredUser=${identity?.user} onLogin=${polled.reload} />`}
      ${/* The page stays, so that an edit survives an expired token. */ ''}
      <div class="page" hidden=${needsLogin}>${content}</div>
    </main>`;
}

/** The sections that have content for a user. @param {import('./messages.js').Identity} [identity] */
function sectionsOf(identity) {
  if (identity?.is_root) return SECTIONS;
  if (!identity?.may_monitor) return OPEN_TO_ALL;
  return identity.readable ? ['Overview', ...OPEN_TO_ALL] : ['Overview'];
}

/** @param {{ identity: import('./messages.js').Identity }} props */
function WorstProblem({ identity: { group, problem, is_stalled: isStalled } }) {
  const worst = group ?? (problem && ownGroup(problem));
  if (worst) return html`<${Notice} tone=${enumName(worst.severity, 'note')} title=${sentence(worst.headline)}><a href=${href('overview')}>What to do</a><//>`;
  return isStalled && html`<${Notice} tone="critical" title="This member has no leader.">Logins and most requests need a quorum.<//>`;
}

/** @param {{ error: import('./api.js').CallError, hasData: boolean }} props */
function Banner({ error, hasData }) {
  if (!error.isDisconnected) return html`<${Failure} error=${error} />`;
  const others = isProxied() ? [] : otherMembers();
  return html`<div class="banner"><${Notice} tone="critical" title="Disconnected.">
    ${isProxied() ? 'The command kuorum console' : 'This member'} does not answer. ${hasData && 'What you see is out of date. '}Trying again.
    ${others.length > 0 && html` Other members:${others.map(([name, url]) => html` <a href="${url}/console/${location.hash}">${visible(name)}</a>`)}`}
  <//></div>`;
}

/** Shows a fault of the page itself, which would otherwise leave it frozen. @param {{ children: import('./ui.js').View }} props */
function Boundary({ children }) {
  const [fault] = useErrorBoundary();
  return fault ? html`<${Notice} tone="critical" title="This page can't be shown:">${String(fault)}<//>` : children;
}

function ThemeSwitch() {
  const [theme, setTheme] = useState(localStorage.getItem(THEME));
  const isDark = theme ? theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  document.documentElement.dataset.theme = theme ?? '';
  const other = isDark ? 'light' : 'dark';
  const toggle = () => {
    localStorage.setItem(THEME, other);
    setTheme(other);
  };
  return html`<button class="plain theme" onClick=${toggle} aria-label="Switch to the ${other} theme" title="Switch to the ${other} theme"><i /></button>`;
}

await redeemLink();
render(html`<${App} />`, /** @type {Element} */ (document.getElementById('app')));
