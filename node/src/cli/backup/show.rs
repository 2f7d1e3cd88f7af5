//! Backups as a table or as JSON.

use std::collections::BTreeMap;

use kuorum_backup::{BackupGap, BackupId, Inventory, InventoryItem, RestorableTail, describe_cluster};
use kuorum_base::clock::date;
use kuorum_client::backups::{MemberBackupLists, TakenBackup};
use kuorum_client::output;
use kuorum_proto::kuorum::v1::{
    Backup, BackupCluster, BackupListResponse, BackupTail, BackupTakeResponse, BackupTarget,
};
use kuorum_state::policy::backup::ExistingBackup;
use serde_json::{Value, json};

use super::BackupFormat;

/// The problems that members report.
#[derive(Default)]
struct MemberReports {
    /// The reasons why there is no new backup.
    delays: Vec<String>,
    losses: Vec<String>,
    held: u32,
    /// The Unix time at which a held mass deletion begins.
    mass_deletion_ms: Option<u64>,
    /// The gaps in the listed target, and in the other members' own targets.
    gaps: Vec<BackupGap>,
    /// The tail that reaches furthest.
    tail: Option<BackupTail>,
    /// The cluster and its ancestors, the oldest first.
    lineage: Vec<BackupCluster>,
}

/// The tail segments after the newest backup of a branch.
struct ShownTail {
    /// `None` in the list of a member, which has one branch.
    branch: Option<u64>,
    tail: BackupTail,
}

impl ShownTail {
    fn of(tail: &RestorableTail) -> Option<Self> {
        let last = tail.segments.last()?;
        let segments = u32::try_from(tail.segments.len()).unwrap_or(u32::MAX);
        let bytes = tail.segments.iter().map(|segment| segment.bytes).sum();
        let tail = BackupTail { pieces: segments, bytes, revision: last.revision, taken_ms: last.taken_ms };
        Some(Self { branch: Some(last.branch), tail })
    }

    fn json(&self) -> Value {
        let BackupTail { pieces: segments, bytes, revision, taken_ms } = self.tail;
        let branch = self.branch.map(hex);
        let taken = date::exact(taken_ms);
        json!({ "history": branch, "pieces": segments, "bytes": bytes, "revision": revision, "taken": taken })
    }

    /// Describes how far the tail reaches. It names its history if the list has several.
    fn sentence(&self, history_count: usize) -> String {
        let BackupTail { pieces: segments, bytes, revision, taken_ms } = self.tail;
        let history = self.branch.filter(|_| history_count > 1);
        let of = history.map(|id| format!(" of history {id:x}")).unwrap_or_default();
        format!(
            "The tail{of} reaches revision {revision} at {} (segments: {segments}, bytes: {bytes})",
            date::exact(taken_ms)
        )
    }
}

impl MemberReports {
    /// Adds the report of one member. `prefix` goes before each of its problems.
    fn add(&mut self, listed: &BackupListResponse, prefix: &str) {
        // Without another problem, `trouble` repeats the text of `loss`.
        if !listed.trouble.is_empty() && listed.trouble != listed.loss {
            self.delays.push(format!("{prefix}{}", listed.trouble));
        }
        if !listed.loss.is_empty() {
            self.losses.push(format!("{prefix}{}", listed.loss));
        }
        self.held = self.held.max(listed.held);
        let mass_deletion_ms = listed.mass_deletion.as_ref().map(|mass| mass.at_ms);
        self.mass_deletion_ms = self.mass_deletion_ms.into_iter().chain(mass_deletion_ms).min();
        if self.lineage.is_empty() {
            self.lineage = listed.lineage.iter().rev().cloned().collect();
        }
        self.tail = self.tail.into_iter().chain(listed.tail).max_by_key(|tail| tail.revision);
    }

    /// Adds the gaps that one member reports. Only the member knows which tail segments lie between its backups.
    fn add_gaps(&mut self, listed: &BackupListResponse) {
        for gap in listed.gaps.iter().filter_map(|gap| BackupGap::between(&gap.before, &gap.after)) {
            if !self.gaps.contains(&gap) {
                self.gaps.push(gap);
            }
        }
    }
}

/// Prints the backups of a target that the command has listed itself.
pub(super) fn list(inventory: &Inventory, format: BackupFormat) {
    list_with(inventory, MemberReports::default(), format);
    if inventory.items.is_empty() && format != BackupFormat::Json {
        // An object store lists a mistyped prefix without an error.
        output::say(
            "There is no backup in that place. If you expect some, compare the URL with the members' --backup-to",
        );
    }
}

/// Prints backups, followed by their tails, gaps and problems.
fn list_with(inventory: &Inventory, reports: MemberReports, format: BackupFormat) {
    let items = &inventory.items;
    let problems = problems(inventory, &reports);
    let gaps = [inventory.gaps(), reports.gaps].concat();
    let of_member = reports.tail.map(|tail| ShownTail { branch: None, tail });
    let tails: Vec<ShownTail> = inventory.tails.iter().filter_map(ShownTail::of).chain(of_member).collect();
    let clusters = [inventory.all_branches.summaries(), reports.lineage].concat();
    if format == BackupFormat::Json {
        output::json(&json!({
            "backups": items.iter().map(item_json).collect::<Vec<_>>(),
            "tails": tails.iter().map(ShownTail::json).collect::<Vec<_>>(),
            "trouble": problems.into_iter().map(|(_, text)| text).reduce(|all, text| format!("{all}; {text}")),
            "gaps": gaps.iter().map(gap).collect::<Vec<_>>(),
            "targetLost": !reports.losses.is_empty(),
            "held": reports.held,
            "massDeletionMs": reports.mass_deletion_ms,
            "moved": Vec::from_iter(inventory.moves.iter().map(ToString::to_string)),
            "clusters": Vec::from_iter(clusters.iter().map(|cluster| cluster_json(cluster, inventory))),
        }));
        return;
    }
    print_table(inventory, &clusters);
    print_clusters(&clusters);
    let history_count = inventory.history_ids().len();
    for tail in &tails {
        output::say(&tail.sentence(history_count));
    }
    for gap in &gaps {
        output::say(&format!("There is a gap: {gap}"));
    }
    for (label, text) in &problems {
        output::say(&format!("{label}: {text}"));
    }
    // With one cluster, the refusal has said it.
    if history_count > 1 {
        for moved in &inventory.moves {
            output::say(&format!("The target was replaced: {moved}"));
        }
    }
    if reports.held > 0 {
        let why = match reports.mass_deletion_ms {
            Some(at_ms) => format!("will be deleted at {}, unless you correct the schedule", date::text(at_ms)),
            None => "are kept only because of an earlier schedule".to_owned(),
        };
        let accept = "kuorum backup now --accept-retention";
        output::say(&format!("{} backups {why}; to delete them now, run `{accept}`", reports.held));
    }
}

/// Returns the problems of the backups, each as a label for people and a text.
fn problems(inventory: &Inventory, reports: &MemberReports) -> Vec<(&'static str, String)> {
    let mut problems = Vec::new();
    for delay in &reports.delays {
        problems.push(("There is no new backup", delay.clone()));
    }
    for loss in &reports.losses {
        problems.push(("The target has lost backups", loss.clone()));
    }
    for id in inventory.found_corrupt() {
        problems.push(("A member's verification failed", format!("backup {id} is corrupt")));
    }
    if let Some(refusal) = super::refusal_of(inventory) {
        problems.push(("A restore of the newest backup is refused", refusal));
    }
    problems
}

fn print_table(inventory: &Inventory, clusters: &[BackupCluster]) {
    // Each backup, with its history ID. A member lists those of its ancestors apart from its own.
    let mut listed: Vec<(InventoryItem, Option<u64>)> = Vec::new();
    for cluster in clusters {
        listed.extend(
            self::inventory(cluster.backups.clone()).items.into_iter().map(|item| (item, Some(cluster.history))),
        );
    }
    let history_ids = inventory.history_ids();
    let of_member = clusters.last().filter(|_| history_ids.is_empty()).map(|own| own.history);
    for item in &inventory.items {
        let history = item.branch.filter(|branch| history_ids.contains(branch));
        listed.push((item.clone(), history.or(of_member)));
    }
    let items = || listed.iter().map(|(item, _)| item);

    let mut rows = vec![["TAKEN", "KIND", "REVISION", "BYTES", "VERIFIED"].map(str::to_owned).to_vec()];
    rows.extend(items().map(|item| row(&item.backup)));
    // Most lists need none of these columns.
    if items().any(|item| item.is_encrypted == Some(true)) {
        add_column(&mut rows, "ENCRYPTED", items().map(|item| item.is_encrypted.map(yes_or_no)));
    }
    if clusters.len() > 1 {
        add_column(&mut rows, "HISTORY", listed.iter().map(|(_, history)| history.map(hex)));
    }
    let has_faults = items().any(|item| item.fault.is_some());
    // No command takes an id. But the messages about faults name backups by their ids.
    if has_faults || !inventory.found_corrupt().is_empty() {
        add_column(&mut rows, "ID", items().map(|item| Some(item.backup.id.clone())));
    }
    if has_faults {
        add_column(&mut rows, "WHY IT CAN'T BE RESTORED", items().map(problem));
    }
    output::table(rows);
}

fn print_clusters(clusters: &[BackupCluster]) {
    for cluster in clusters {
        output::say(&format!("History {:x}: {}", cluster.history, describe_cluster(cluster)));
    }
    if clusters.len() > 1 {
        output::say(
            "A cluster deletes only its own backups. To delete those of an earlier cluster, see \"Delete the \
             backups of a parent\" in the manual",
        );
    }
}

fn cluster_json(cluster: &BackupCluster, inventory: &Inventory) -> Value {
    // A snapshot has neither id.
    let known = |id: u64| (id != 0).then(|| hex(id));
    let parent = cluster
        .parent
        .map(|parent| json!({ "id": known(parent.id), "history": known(parent.history), "revision": parent.revision }));
    let mut described = json!({
        "id": hex(cluster.id),
        "history": hex(cluster.history),
        "members": cluster.member_names,
        "memberCount": cluster.member_count,
        "first": date::exact(cluster.first_ms),
        "last": date::exact(cluster.last_ms),
        "revision": cluster.last_revision,
        "parent": parent,
    });
    // A member's list names no tail segments and no markers.
    let objects = inventory.object_ids(cluster.history);
    if !objects.is_empty() {
        described["objects"] = json!(objects);
    }
    described
}

fn add_column(rows: &mut [Vec<String>], heading: &str, cells: impl Iterator<Item = Option<String>>) {
    let cells = [heading.to_owned()].into_iter().chain(cells.map(Option::unwrap_or_default));
    rows.iter_mut().zip(cells).for_each(|(row, cell)| row.push(cell));
}

/// Writes the backups that the member knows of, or else those of another member, and the problems of all.
pub(super) fn list_of_member(MemberBackupLists { own, others }: MemberBackupLists, format: BackupFormat) {
    let mut reports = MemberReports::default();
    reports.add(&own, "");
    reports.add_gaps(&own);
    let mut shown = own.backups;
    for (name, response) in others {
        let Ok(listed) =
            response.inspect_err(|error| output::say(&format!("Member {name} did not list its backups: {error:#}")))
        else {
            continue;
        };
        reports.add(&listed, &format!("member {name}: "));
        let is_shown = |backup: &Backup| shown.binary_search_by(|known| known.id.cmp(&backup.id)).is_ok();
        if !listed.backups.iter().any(is_shown) {
            reports.add_gaps(&listed);
        }
        if shown.is_empty() {
            shown = listed.backups;
        }
    }
    list_with(&inventory(shown), reports, format);
}

/// Builds an inventory from the backups that a member has listed.
fn inventory(backups: Vec<Backup>) -> Inventory {
    let encrypted: BTreeMap<String, bool> =
        backups.iter().filter_map(|backup| Some((backup.id.clone(), backup.is_encrypted?))).collect();
    let existing = |backup: Backup| ExistingBackup {
        base: (!backup.base.is_empty()).then_some(backup.base),
        id: backup.id,
        revision: backup.revision,
        index: backup.raft_index,
        // A member lists one branch.
        branch: 0,
        taken_ms: backup.taken_ms,
        bytes: backup.bytes,
        is_verified: backup.verified,
    };
    let mut inventory = Inventory::of_member(backups.into_iter().map(existing).collect());
    inventory.items.iter_mut().for_each(|item| item.is_encrypted = encrypted.get(&item.backup.id).copied());
    inventory
}

/// Prints the result of `backup now`. Only JSON has the backup's id and the name of its object.
pub(super) fn taken(TakenBackup { response, target }: TakenBackup, format: BackupFormat) {
    let BackupTakeResponse { backup, location, released, .. } = response;
    if released > 0 {
        output::say(&format!("The schedule deletes {released} backups that were held"));
    }
    let backup = backup.unwrap_or_default();
    match format {
        BackupFormat::Json => output::json(&json!({
            "id": backup.id,
            "revision": backup.revision,
            "bytes": backup.bytes,
            "location": location,
            "released": released,
        })),
        BackupFormat::Text => output::line(&taken_text(&backup, target.as_ref())),
    }
}

fn taken_text(backup: &Backup, target: Option<&BackupTarget>) -> String {
    let destination = match target {
        Some(target) if !target.directory.is_empty() => format!(" to {}", without_parameters(&target.directory)),
        Some(target) if !target.plugin.is_empty() => format!(" to the plugin {}", target.plugin),
        Some(_) | None => String::new(),
    };
    let kind = if kind(&backup.id) == "full" { "full" } else { "incremental" };
    format!("Backed up revision {}{destination} ({kind}, {} bytes)", backup.revision, backup.bytes)
}

/// Removes the query from a URL. A path stays as it is.
fn without_parameters(place: &str) -> &str {
    match place.split_once('?') {
        Some((url, _)) if url.contains("://") => url,
        Some(_) | None => place,
    }
}

fn row(backup: &ExistingBackup) -> Vec<String> {
    vec![
        date::exact(backup.taken_ms),
        kind(&backup.id).to_owned(),
        backup.revision.to_string(),
        backup.bytes.to_string(),
        yes_or_no(backup.is_verified),
    ]
}

fn yes_or_no(is_so: bool) -> String {
    if is_so { "yes" } else { "no" }.to_owned()
}

fn item_json(item: &InventoryItem) -> Value {
    let backup = &item.backup;
    json!({
        "id": backup.id,
        "base": backup.base,
        "kind": kind(&backup.id),
        "taken": date::exact(backup.taken_ms),
        "revision": backup.revision,
        "bytes": backup.bytes,
        "verified": backup.is_verified,
        "encrypted": item.is_encrypted,
        "cluster": item.cluster.map(hex),
        "history": item.cluster.and(item.branch).map(hex),
        "problem": problem(item),
    })
}

fn gap(gap: &BackupGap) -> Value {
    let point = |backup: &ExistingBackup| json!({ "revision": backup.revision, "time": date::exact(backup.taken_ms) });
    json!({ "from": point(&gap.before), "to": point(&gap.after) })
}

fn hex(id: u64) -> String {
    format!("{id:x}")
}

fn problem(item: &InventoryItem) -> Option<String> {
    item.fault.as_ref().map(ToString::to_string)
}

fn kind(id: &str) -> &'static str {
    BackupId::parse(id).map_or("", |name| name.kind.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_backup_is_shown_with_its_target_and_without_its_id() {
        let backup = Backup { id: "20270101T221306468Z-r3-full".into(), revision: 3, bytes: 9, ..Backup::default() };
        let text = |directory: &str, plugin: &str| {
            let target = BackupTarget { directory: directory.into(), plugin: plugin.into(), ..BackupTarget::default() };
            taken_text(&backup, Some(&target))
        };
        assert_eq!(text("s3://b/prod?region=x", "backup-to"), "Backed up revision 3 to s3://b/prod (full, 9 bytes)");
        assert_eq!(text("/a?b", ""), "Backed up revision 3 to /a?b (full, 9 bytes)");
        assert_eq!(text("", "backup-s3"), "Backed up revision 3 to the plugin backup-s3 (full, 9 bytes)");
        assert_eq!(taken_text(&backup, None), "Backed up revision 3 (full, 9 bytes)");
    }
}
