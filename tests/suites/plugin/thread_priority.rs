//! The priority of background work: low as shipped, and normal in the other tests.

use std::fs;
use std::process::Stdio;

use kuorum_tests::eventually;
use kuorum_tests::member::Member;
use kuorum_tests::process::KillOnDrop;
use kuorum_tests::subject::{NORMAL_PRIORITY_VARIABLE, Subject, isolated};

use crate::plugin::faulty_plugins::compiler_of;
use crate::plugin::scripts::front_page_script;

/// The fields of /proc/PID/stat, counted from behind the name in parentheses.
const NICE_FIELD: usize = 16;
const POLICY_FIELD: usize = 38;

#[derive(Debug)]
struct Thread {
    name: String,
    /// The nice value and the scheduling policy.
    priority: (i32, i32),
}

impl Thread {
    fn parse(stat: &str) -> Option<Thread> {
        let (head, tail) = stat.rsplit_once(')')?;
        let field = |number| tail.split_whitespace().nth(number)?.parse().ok();
        Some(Thread { name: head.split_once('(')?.1.to_owned(), priority: (field(NICE_FIELD)?, field(POLICY_FIELD)?) })
    }

    /// Whether it has the priority of this test.
    fn is_normal(&self) -> bool {
        self.priority == threads("self")[0].priority
    }
}

fn threads(process: &str) -> Vec<Thread> {
    let tasks = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    tasks.filter_map(|task| Thread::parse(&fs::read_to_string(task.path().join("stat")).ok()?)).collect()
}

/// Starts the member and loads a script. Returns the main thread of its compiler.
async fn start_compiler(member: &mut Member) -> Thread {
    member.start_ready().await;
    let script = member.home().join("script.js");
    fs::write(&script, front_page_script()).unwrap();
    let mut load = isolated(&member.subject.binary);
    load.args(["plugin", "load", "--timeout=15m", "--wait=600", "--endpoints", &member.endpoint()]).arg(script);
    let _load = KillOnDrop(load.stdout(Stdio::null()).spawn().unwrap());
    // The compiler limits its CPU time after it has set its priority.
    let has_limit = |compiler: &String| {
        let limits = fs::read_to_string(format!("/proc/{compiler}/limits")).unwrap_or_default();
        limits.lines().any(|line| line.starts_with("Max cpu time") && line.contains(char::is_numeric))
    };
    let mut found = None;
    let mut look = || {
        found = compiler_of(member.id()).filter(has_limit).and_then(|compiler| threads(&compiler).into_iter().next());
        found.is_some()
    };
    eventually!(look(), "nothing is compiled");
    found.unwrap()
}

#[tokio::test]
async fn background_work_has_a_low_priority() {
    let mut member = Member::new(&Subject::shipped(), &[]);
    let compiler = start_compiler(&mut member).await;
    assert!(!compiler.is_normal(), "{compiler:?}");
    let threads = || threads(&member.id().to_string());
    for name in ["hash", "read-long", "scheduler"] {
        eventually!(threads().iter().any(|thread| thread.name == name && !thread.is_normal()), "{:?}", threads());
    }
}

#[tokio::test]
async fn the_flag_or_its_variable_keeps_background_work_at_normal_priority() {
    // The flag reaches the compiler process by the variable.
    Subject::kuorum().require_test_variable(NORMAL_PRIORITY_VARIABLE);
    let by_flag = Member::new(&Subject::kuorum().with_own_compilation(), &[]);
    let mut by_variable = Member::new(&Subject::shipped(), &[]);
    by_variable.wrapper = vec!["env".into(), format!("{NORMAL_PRIORITY_VARIABLE}=1").into()];
    for mut member in [by_flag, by_variable] {
        let compiler = start_compiler(&mut member).await;
        assert!(compiler.is_normal(), "{compiler:?}");
        let threads = threads(&member.id().to_string());
        assert!(threads.iter().any(|thread| thread.name == "scheduler"), "{threads:?}");
        assert!(threads.iter().all(Thread::is_normal), "{threads:?}");
    }
}
