//! Kuorum and etcd accept and reject the same generated certificate chains, from clients and from peers.
//!
//! The program `tests/tools/oracle/chains` generates the chains and dials with them. `KUORUM_CHAINS` says how many.

use std::path::Path;
use std::process::Command;

use kuorum_tests::block_on;
use kuorum_tests::certificates::{Authority, Secured, replace};
use kuorum_tests::member::Member;
use kuorum_tests::random::{count, seed};
use kuorum_tests::subject::{Subject, oracle};

/// The chains that share one CA file. The names of their roots fit into a handshake.
const CHAINS_PER_ROUND: u64 = 250;
/// The ways in which a chain is presented, in the order of [`verdicts`].
const WAYS: [&str; 4] = ["client", "peer", "client, with a CRL and allowed hosts", "peer, with a CRL and allowed CNs"];

fn chains(arguments: &[&str]) -> Vec<String> {
    let output = Command::new(oracle("chains")).args(arguments).output().unwrap();
    assert!(output.status.success(), "chains {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

/// The lines that `chains dial` prints for each of [`WAYS`].
fn verdicts(subject: &Subject, secured: &Secured, dir: &str) -> Vec<Vec<String>> {
    let plain = [format!("--trusted-ca-file={dir}/all.pem"), format!("--peer-trusted-ca-file={dir}/all.pem")];
    let restricted = [
        format!("--client-crl-file={dir}/revoked.crl"),
        format!("--peer-crl-file={dir}/revoked.crl"),
        "--client-cert-allowed-hostname=localhost,m0.etcd,10.1.2.3".to_owned(),
        "--peer-cert-allowed-cn=member".to_owned(),
    ];
    let mut lines = Vec::new();
    for flags in [plain.to_vec(), [&plain[..], &restricted].concat()] {
        let mut member = Member::new(subject, &[]);
        (member.secured, member.flags) = (Some(secured.clone()), flags);
        member.start();
        block_on(member.ready());
        for port in [member.client_port, member.peer_port] {
            lines.push(chains(&["dial", dir, &format!("127.0.0.1:{port}")]));
        }
        let log = member.log();
        let raw =
            log.lines().find(|line| ["invalid peer certificate", "OtherError"].iter().any(|raw| line.contains(raw)));
        assert_eq!(raw, None, "a refusal is logged in words");
    }
    lines
}

#[test]
#[ignore = "needs etcd"]
fn generated_chains_get_the_verdicts_of_etcd() {
    let seed = seed("generated_chains_get_the_verdicts_of_etcd");
    for round in 0..count("KUORUM_CHAINS", CHAINS_PER_ROUND).div_ceil(CHAINS_PER_ROUND) {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().to_str().unwrap();
        let secured = Secured::by(&Authority::new(home.path(), "ca"));
        chains(&["generate", dir, &seed.wrapping_add(round).to_string(), &CHAINS_PER_ROUND.to_string()]);
        replace(&Path::new(dir).join("all.pem"), &[&secured.authorities, &home.path().join("roots.pem")]);
        let [ours, theirs] = std::thread::scope(|scope| {
            let secured = &secured;
            let subjects = [Subject::kuorum(), Subject::etcd()];
            subjects.map(|subject| scope.spawn(move || verdicts(&subject, secured, dir))).map(|run| run.join().unwrap())
        });
        for ((way, ours), theirs) in WAYS.iter().zip(ours).zip(theirs) {
            let pairs = ours.iter().zip(&theirs).filter(|(ours, theirs)| ours != theirs);
            let differing: Vec<_> = pairs.map(|(ours, theirs)| format!("kuorum: {ours}\n  etcd: {theirs}")).collect();
            assert!(differing.is_empty(), "seed {seed}, round {round}, as {way}:\n{}", differing.join("\n"));
            let [accepted, refused] = ["accepted", "refused"]
                .map(|verdict| ours.iter().filter(|line| line.starts_with(verdict)).count() as u64);
            eprintln!("as {way}: {accepted} accepted, {refused} refused");
            assert_eq!(accepted + refused, CHAINS_PER_ROUND);
            assert!(accepted.min(refused) >= CHAINS_PER_ROUND / 20, "both verdicts are common");
            assert!(ours.last().is_some_and(|line| line.starts_with("named ") && !line.starts_with("named 0 ")));
        }
    }
}
