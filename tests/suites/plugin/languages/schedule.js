/* kuorum
name = "probe"
kind = "backup-schedule"
strict = true
*/
export function planBackup({ existing, members, state = [] }) {
  const seen = [...state, ...members.map((it) => `${it.member} ${it.name} ${it.learner} ${it.build}`)];
  const notices = [{ name: 'a', severity: 'info', text: 'first' }, { name: 'b', text: 'second' }, { name: 'c', severity: 'critical', text: 'third' }];
  return { ...kuorum.backups({ full: 'daily at 02:00', incremental: 'hourly', keep: '7 daily' }), notice: existing.length === 0 && notices, state: seen };
}
