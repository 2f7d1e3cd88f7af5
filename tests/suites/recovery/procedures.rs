//! The procedures of the manual's page on disaster recovery. Their commands and flags are taken from that page, or from
//! `kuorum status`, and run in a shell.
//!
//! A cluster was founded, has grown by `member add`, or was restored before. Each procedure runs on one of these, and
//! with `KUORUM_PROCEDURES=all` on all three. All have three voters and a learner, and data directories whose names end
//! in a slash.

mod site;

use std::fs;

use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::member::Member;
use kuorum_tests::ports::free_ports;
use kuorum_tests::{eventually, guide};

use self::site::{LEARNER, Origin, Site, VOTERS, flags_in, manual, spans};
use crate::cluster::get;
use crate::recovery::only_copy::copy_of;

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_procedures_work_on_a_founded_cluster() {
    follow_procedures(Origin::Founded).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_procedures_work_on_a_grown_cluster() {
    follow_procedures(Origin::Grown).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_procedures_work_on_a_restored_cluster() {
    follow_procedures(Origin::Restored).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_cluster_whose_members_have_all_moved_is_told_so_and_loses_nothing() {
    let site = &mut Site::new(Origin::Founded).await;
    let former_urls = Vec::from_iter(site.members.iter().map(Member::peer_url));
    site.move_all();
    site.members.iter_mut().for_each(Member::start);

    // Two voters suffice for the advice, so the others may be missing from its first version.
    let mut status;
    eventually!(
        {
            status = site.status();
            let is_named = |(member, url): (&Member, &String)| status.contains(&format!("{} at {url}", member.name));
            status.contains("Move a whole cluster") && site.members.iter().zip(&former_urls).all(is_named)
        },
        "{status}"
    );
    assert!(!status.contains("wait for") && !status.contains("PEER_URL"), "{status}");
    site.take_steps(&status).await;
    site.check_is_whole("v").await;
    assert!(!site.status().contains("the member list has"), "{}", site.status());

    // The same without a look at the status.
    site.move_all();
    fs::remove_file(site.members[0].data_dir().join("member/force-flag")).ok();
    site.force_as_in("## Move a whole cluster", 0).await;
    for (number, script) in (1..).zip(scripts("## Move a whole cluster")) {
        site.run_until_it_works(&site.for_this_site(&script)).await;
        site.members[number].start_ready().await;
    }
    assert_eq!(get(&mut site.members[1].client(), "written", false).await.unwrap(), "afterwards");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_steps_of_a_move_bring_back_members_that_were_down() {
    let site = &mut Site::new(Origin::Founded).await;
    site.move_all();
    site.members[..2].iter_mut().for_each(Member::start);

    let status = site.status_with("Move a whole cluster").await;
    site.take_steps(&status).await;
    site.check_is_whole("v").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_restore_waits_for_the_stop_of_an_old_member_and_says_so() {
    let site = &mut Site::new(Origin::Founded).await;
    site.lose(0..2);
    site.members[2].start();
    site.status_with("no leader").await;

    let restore = format!("--restore-from={}", site.home().join("backups").display());
    let old_url = site.members[2].peer_url();
    for member in &mut site.members[..2] {
        member.flags.push(restore.clone());
        member.start();
        member.wait_for_log(&format!("stop the old member at {old_url}"));
    }
    let status = site.status_with("stop the old member c. The restore on a, b").await;
    assert!(!status.contains("--force-new-cluster") && !status.contains("member rebuild"), "{status}");

    site.members[2].kill();
    assert_eq!(get(&mut site.members[0].ready().await, "k", false).await.unwrap(), "v");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_lost_root_password_is_reset_with_a_certificate() {
    let site = &mut Site::new(Origin::Founded).await;
    site.start(0..VOTERS).await;
    let endpoints = site.endpoints(0..1);
    for words in ["user add root:lost", "user grant-role root root", "auth enable"] {
        site.run_until_it_works(&format!("etcdctl {words} {endpoints}")).await;
    }

    let heading = "## Reset a lost root password";
    let [make_certificate, reset] = &scripts(heading)[..] else { panic!("the manual has other commands") };
    site.run(make_certificate);
    site.members[0].kill();
    let flags = site.for_this_site(&flags_in(heading, "--listen-client-urls="));
    site.start_once_with(0..1, &flags.replace("/srv", site.home().to_str().unwrap())).await;

    site.run_until_it_works(&format!("echo found | {} --interactive=false", site.for_this_site(reset).trim())).await;
    site.run_until_it_works(&format!("etcdctl --user=root:found user list {}", site.endpoints(1..2))).await;
}

async fn follow_procedures(origin: Origin) {
    type Procedure = for<'a> fn(&'a mut Site) -> LocalBoxFuture<'a, ()>;
    // The first member of a grown cluster has only itself in its flags. A restored cluster shares its backup target
    // with its parent. Each procedure has the origin that is most likely to break it.
    let procedures: [(Origin, Procedure); _] = [
        (Origin::Grown, |site| rebuild_a_member(site).boxed_local()),
        (Origin::Founded, |site| clear_a_corrupt_alarm(site).boxed_local()),
        (Origin::Grown, |site| recover_from_quorum_loss(site).boxed_local()),
        (Origin::Restored, |site| recover_with_later_backups(site).boxed_local()),
        (Origin::Restored, |site| restore_from_backups(site).boxed_local()),
        (Origin::Grown, |site| restore_from_a_snapshot(site).boxed_local()),
        (Origin::Founded, |site| salvage_a_damaged_member(site).boxed_local()),
        (Origin::Founded, |site| recover_from_two_histories(site).boxed_local()),
    ];
    let wants_all = std::env::var("KUORUM_PROCEDURES").is_ok_and(|wanted| wanted == "all");

    let site = &mut Site::new(origin).await;
    for (usual_origin, procedure) in procedures {
        if wants_all || usual_origin == origin {
            procedure(site.reset().await).await;
        }
    }
}

/// The commands in the blocks of a section, as one script for each block.
fn scripts(heading: &str) -> Vec<String> {
    let page = manual();
    let blocks = guide::section(&page, heading).split("```sh\n").skip(1);
    blocks.map(|block| block.split("```").next().unwrap().to_owned()).collect()
}

async fn rebuild_a_member(site: &mut Site) {
    site.members[2].kill();
    fs::remove_dir_all(site.members[2].data_dir().join("member/wal")).unwrap();
    site.run_until_it_works(&site.for_this_site(&scripts("## Rebuild a member")[0])).await;
    site.members[2].start();
    site.check_is_whole("v").await;
}

async fn clear_a_corrupt_alarm(site: &mut Site) {
    let member_id = site.members[1].client().status().await.header.unwrap().member_id;
    let alarm = pb::AlarmRequest { action: 1, member_id, alarm: pb::AlarmType::Corrupt.into() };
    site.members[0].client().maintenance.alarm(alarm).await.unwrap();
    let status = site.status_with("kuorum member rebuild --").await;
    site.members[1].kill();
    site.run_until_it_works(spans(&status).find(|span| span.starts_with("kuorum member rebuild --")).unwrap()).await;
    site.members[1].start();
    site.check_is_whole("v").await;
}

/// A mistyped member was added, and then two voters are lost.
async fn recover_from_quorum_loss(site: &mut Site) {
    let typo = format!("http://127.0.0.1:{}", free_ports().0);
    site.run_until_it_works(&format!("etcdctl member add typo --peer-urls={typo} {}", site.endpoints(0..1))).await;
    site.members[0].client().put("k", "last").await.unwrap();
    site.lose(1..VOTERS);
    let status = site.status_with("--force-new-cluster").await;
    assert!(status.contains(&format!("do not add the member at {typo}")), "{status}");
    site.take_steps(&status).await;
    let copy = status.split([' ', '`']).find(|word| word.contains("a.etcd.before-force")).unwrap();
    assert!(site.home().join(copy).join("member/wal").is_dir());
    site.check_is_whole("last").await;
}

/// The survivor was down while the others took a write, and backed it up.
async fn recover_with_later_backups(site: &mut Site) {
    site.members[0].kill();
    site.members[LEARNER].kill();
    site.write(1, "later").await;
    site.run_until_it_works(&format!("kuorum backup now {}", site.endpoints(1..2))).await;
    site.lose(1..VOTERS);
    // The disk with the backups is not mounted at first.
    let [backups, away] = ["backups", "unmounted"].map(|name| site.home().join(name));
    fs::rename(&backups, &away).and_then(|()| fs::create_dir(&backups)).unwrap();
    site.members[0].start();
    site.status_with("mount or repair it first, and ask again").await;
    fs::remove_dir_all(&backups).and_then(|()| fs::rename(&away, &backups)).unwrap();
    let status = site.status_with("restore the backups, which loses least").await;
    let verify = spans(&status).find(|span| span.starts_with("kuorum backup verify")).unwrap();
    assert!(verify.contains(" --restore-cluster="), "the check would fail if a rehearsal shares the target: {verify}");
    assert!(status.contains("Only if no revision above"), "{status}");
    site.take_steps(&status).await;
    site.check_is_whole("later").await;
}

async fn restore_from_backups(site: &mut Site) {
    site.lose(0..LEARNER + 1);
    site.restore_backups().await;
    site.add_learner().await;
    site.check_is_whole("v").await;
}

async fn restore_from_a_snapshot(site: &mut Site) {
    site.run(&site.for_this_site(&scripts("## Save a snapshot")[0]));
    site.run(&scripts("## Verify a snapshot")[0]);
    restore_snapshot(site, "backup.db").await;
}

async fn salvage_a_damaged_member(site: &mut Site) {
    site.members[0].kill();
    fs::remove_file(site.members[0].data_dir().join("member/store/keyspaces/1/current")).unwrap();
    site.run(&scripts("## Salvage a damaged member")[0]);
    restore_snapshot(site, "salvaged.db").await;
}

async fn restore_snapshot(site: &mut Site, file: &str) {
    site.lose(0..LEARNER + 1);
    site.restore_snapshot(file).await;
    site.add_learner().await;
    site.check_is_whole("v").await;
}

/// The first member is forced while the others are down, and takes a write. Their side is the right one. This includes
/// "Recover data that was set aside".
async fn recover_from_two_histories(site: &mut Site) {
    site.members.iter_mut().for_each(Member::kill);
    site.force(0).await;
    site.write(0, "of the wrong side").await;
    site.members[1].start();
    site.status_with("Recover from two histories").await;

    site.members[..2].iter_mut().for_each(Member::kill);
    site.force(1).await;
    for number in [0, 2] {
        let flags = site.members[number].arguments().join(" ".as_ref()).into_string().unwrap();
        site.run_until_it_works(&format!("kuorum member rebuild {flags} --initial-cluster={}", site.list(0..VOTERS)))
            .await;
        site.members[number].start_ready().await;
    }
    site.lose(LEARNER..LEARNER + 1);
    site.add_learner().await;

    let copy = copy_of(&site.members[0]);
    let status = site.status_with("copy has writes that the cluster does not have").await;
    let salvage = spans(&status).find(|span| span.starts_with("kuorum snapshot salvage ./a-")).unwrap();
    site.run(salvage);
    let file = site.home().join(salvage.split(' ').nth(3).unwrap());
    let flag = format!("--restore-from={}", file.display());
    let temporary = Member::started(&site.members[0].subject, &[&flag]).await;
    assert_eq!(get(&mut temporary.client(), "k", false).await.unwrap(), "of the wrong side");
    fs::remove_dir_all(copy).unwrap();
    eventually!(!site.status().contains("copy has writes that the cluster does not have"), "{}", site.status());
    site.check_is_whole("v").await;
}
