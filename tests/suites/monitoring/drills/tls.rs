//! The drills of certificates and of the files that a member reloads.

use std::fs;
use std::time::UNIX_EPOCH;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::certificates::{self, Authority, Holder, Pair, Secured};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::member::Member;
use kuorum_tests::s3::write_private;
use kuorum_tests::subject::Subject;

use super::says;
use super::site::{POLL, Site};

pub(super) async fn expiry() {
    let home = tempfile::tempdir().unwrap();
    let authority = Authority::new(home.path(), "ca");
    let now = fs::metadata(&authority.file).unwrap().modified().unwrap().duration_since(UNIX_EPOCH).unwrap();
    let secured = Secured {
        member: authority.sign("ending", Holder::MemberUntil(now.as_secs() + 86_400)),
        ..Secured::by(&authority)
    };
    let mut site = Site::of(Cluster::secured(&Subject::kuorum(), 1, &secured)).start().await;
    site.sees(&["certificate-ending"]).await;
    site.cluster.client(0).maintenance.alarm(pb::AlarmRequest { action: 1, member_id: 1, alarm: 1 }).await.unwrap();
    // etcdctl needs the operator's certificate.
    let problem = site.sees_causes(2, &["alarm-nospace", "certificate-ending"]).await;
    site.follows(&problem);
    site.set(0, "later", true);
    says(&site.sees(&["certificate-expired"]).await["advice"], secured.member.certificate.to_str().unwrap());
    let renewed = authority.sign("renewed", Holder::Member);
    certificates::replace(&secured.member.certificate, &[&renewed.certificate]);
    certificates::replace(&secured.member.key, &[&renewed.key]);
    site.recovers().await;
}

pub(super) async fn failed_reload() {
    let home = tempfile::tempdir().unwrap();
    let secured = Secured::by(&Authority::new(home.path(), "ca"));
    let credentials = home.path().join("credentials.toml");
    write_private(&credentials, "[a]\nserver = 'https://a'\n");
    let mut cluster = Cluster::secured(&Subject::kuorum(), 1, &secured);
    cluster.members[0].flags.push(format!("--plugin-credentials={}", credentials.display()));
    let mut site = Site::of(cluster).start().await;

    for file in [&secured.member.key, &credentials] {
        let content = fs::read(file).unwrap();
        fs::write(file, "").unwrap();
        says(&site.sees(&["reload-failed"]).await["text"], file.to_str().unwrap());
        fs::write(file, content).unwrap();
        site.recovers().await;
    }
}

/// A CA rotation misses the third machine altogether. The operator then corrects one file at a time.
pub(super) async fn missed_machine() {
    let home = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|name| Authority::new(home.path(), name));
    let mut cluster = Cluster::secured(&Subject::kuorum(), 3, &Secured::by(&old));
    let mut machines = Vec::new();
    for member in &mut cluster.members {
        let peer = old.sign(&member.name, Holder::Member);
        let cas = home.path().join(format!("{}-cas.pem", member.name));
        certificates::replace(&cas, &[&old.file]);
        for (flag, file) in [("cert", &peer.certificate), ("key", &peer.key), ("trusted-ca", &cas)] {
            member.flags.push(format!("--peer-{flag}-file={}", file.display()));
        }
        machines.push((peer, cas));
    }
    let mut site = Site::of(cluster).start().await;
    // Each member dials two connections to each peer.
    let is_connected = |member: &Member| member.log().matches(r#""reversed":false"#).count() >= 4;
    eventually!(site.cluster.members.iter().all(is_connected), "the members are not connected");

    let renewed = new.sign("renewed", Holder::Member);
    let renew = |peer: &Pair| {
        certificates::replace(&peer.certificate, &[&renewed.certificate]);
        certificates::replace(&peer.key, &[&renewed.key]);
    };
    for (peer, cas) in &machines[..2] {
        renew(peer);
        certificates::replace(cas, &[&new.file]);
    }
    // The text of the only problem, once the reports of all members have arrived.
    let missed = |site: &Site| {
        let status = site.status();
        let problems = status["problems"].as_array().into_iter().flatten();
        let refusals = Vec::from_iter(problems.filter(|problem| problem["code"] == "certificate-refused"));
        match refusals[..] {
            [only] if only["member"] == "n3" => only["text"].to_string(),
            _ => String::new(),
        }
    };
    let are_both_files_wrong = |text: String| text.contains("certificate of n3") && text.contains("n3 refuses");
    eventually!(every = POLL, are_both_files_wrong(missed(&site)), "{}", site.status());
    let problem = site.sees(&["certificate-refused"]).await;
    let (peer, cas) = &machines[2];
    says(&problem["text"], "no trusted CA has signed");
    says(&problem["advice"], peer.certificate.to_str().unwrap());
    says(&problem["advice"], cas.to_str().unwrap());

    certificates::replace(cas, &[&new.file]);
    let is_only_certificate_left = |text: String| text.contains("certificate of n3") && !text.contains("n3 refuses");
    eventually!(every = POLL, is_only_certificate_left(missed(&site)), "{}", site.status());
    renew(peer);
    site.recovers().await;

    site.cluster.members[2].kill();
    site.cluster.members[2].start_ready().await;
    site.recovers().await;
}
