// The problems of a status: one row for each cause, which expands to its facts, its fix and its consequences.

import { visible } from './bytes.js';
import { enumName } from './format.js';
import { Badge, html, sentence, withCommands } from './ui.js';

/** @typedef {import('./messages.js').Problem} Problem */
/** @typedef {import('./messages.js').ProblemGroup} ProblemGroup */

/** A problem's long text, with its member. @param {Problem} problem */
const longText = ({ member, text }) => (member ? `Member ${member}${/^(its|the|revision) /.test(text) ? ':' : ''} ${text}` : text);

/** An older member does not group its problems, and gives them no headline. @param {Problem} problem @returns {ProblemGroup} */
export const ownGroup = (problem) =>
  ({ severity: problem.severity, code: problem.code, members: problem.member ? [problem.member] : [], headline: longText(problem), problems: [problem] });

/** The worst first. @param {import('./messages.js').Status} status */
export const groupsOf = ({ groups, problems = [] }) => groups ?? problems.map(ownGroup);

/** @param {{ groups: ProblemGroup[] }} props */
export function Problems({ groups }) {
  // A row stays open across polls, although the figures in its headline change.
  const rows = groups.map((group) => html`<li key=${JSON.stringify([group.code, group.members, group.problems?.[0].plugin])}><${Row} group=${group} /></li>`);
  return rows.length > 0 && html`<ul class="problems" aria-label="Problems">${rows}</ul>`;
}

/** @param {{ group: ProblemGroup }} props */
function Row({ group: { severity, code, headline, facts = [], fix, problems = [], consequences = [] } }) {
  const tone = enumName(severity, 'note');
  return html`<details class=${tone}>
    <summary>
      <${Badge} tone=${tone}>${tone}<//>
      <strong>${withCommands(headline.replace(/^./, (first) => first.toUpperCase()))}</strong>
      ${fix && html`<span class="fix optional">${withCommands(fix)}</span>`}
    </summary>
    <dl class="facts">
      ${facts.length > 0 && html`<dt>Facts</dt><dd>${facts.map((fact) => html`<p>${withCommands(fact)}</p>`)}</dd>`}
      ${fix && html`<dt>Fix</dt><dd>${withCommands(fix)}</dd>`}
      <dt>Details</dt><dd><${Details} problems=${problems} /></dd>
      ${consequences.length > 0 && html`<dt>Consequences</dt><dd><${Consequences} problems=${consequences} /></dd>`}
      <dt>Manual</dt><dd>troubleshooting.md#${visible(code)}</dd>
    </dl>
  </details>`;
}

/** Members with the same advice share it. @param {{ problems: Problem[] }} props */
function Details({ problems }) {
  return [...Map.groupBy(problems, (problem) => problem.advice)].map(([advice, same]) => html`<div class="advice">
    ${same.map((problem) => html`<p>${sentence(longText(problem))}</p>`)}
    <p>${sentence(advice)}</p>
    ${same[0].steps_title && html`<p><b>${sentence(same[0].steps_title)}</b></p>`}
    ${same[0].steps && html`<ol>${same[0].steps.map((step) => html`<li>${sentence(step)}</li>`)}</ol>`}
  </div>`);
}

/** @param {{ problems: Problem[] }} props */
function Consequences({ problems }) {
  return problems.map((problem) => html`<p>${sentence(longText(problem))} <small class="muted">${visible(problem.code)}</small></p>`);
}
