/* kuorum
name = "probe"
kind = "backup-schedule"
strict = true
*/
export function planBackup({ existing }) {
  const notices = [{ name: 'a', severity: 'info', text: 'first' }, { name: 'b', text: 'second' }, { name: 'c', severity: 'critical', text: 'third' }];
  return { ...kuorum.backups({ full: 'daily at 02:00', incremental: 'hourly', keep: '7 daily' }), notice: existing.length === 0 && notices };
}
