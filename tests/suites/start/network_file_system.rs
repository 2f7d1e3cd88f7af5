//! A data directory on NFS: a start on a second host, and the files that NFS leaves behind.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;
use kuorum_tests::{files, kv};

use super::refused;

/// Gives a process the locks of another NFS client. A lock on a directory does not reach the server, so it is always
/// granted. An exclusive lock on a file needs a descriptor that can write.
const OTHER_HOST: &str = r"
#include <errno.h>
#include <fcntl.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

int flock(int descriptor, int operation) {
  struct stat file;
  if (fstat(descriptor, &file) != 0) return -1;
  if (S_ISDIR(file.st_mode)) return 0;

  int can_write = (fcntl(descriptor, F_GETFL) & O_ACCMODE) != O_RDONLY;
  if ((operation & LOCK_EX) && !can_write) {
    errno = EBADF;
    return -1;
  }
  return syscall(SYS_flock, descriptor, operation);
}
";
const IN_USE: &str = "another process serves this data directory";

/// Returns a member on another host that has the data directory of `first`.
fn on_other_host(first: &Member) -> Member {
    let mut second = Member::new(&Subject::kuorum(), &[]);
    second.set_data_dir(first.data_dir().to_owned());
    let library = files::compile_library(second.home(), OTHER_HOST);
    second.wrapper = vec!["env".into(), format!("LD_PRELOAD={}", library.display()).into()];
    second
}

/// Runs `kuorum` on the other host, and checks that it is refused with these words, and changes no file.
fn check_is_refused(second: &mut Member, arguments: &[std::ffi::OsString], words: &str) {
    let times = || {
        let paths = files::below(second.data_dir());
        Vec::from_iter(paths.into_iter().map(|path| (fs::metadata(&path).unwrap().modified().unwrap(), path)))
    };
    let before = times();
    let mut command = std::process::Command::new(&second.wrapper[0]);
    let output = command.args(&second.wrapper[1..]).arg(&second.subject.binary).args(arguments).output().unwrap();

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains(words), "{stderr}");
    assert_eq!(times(), before);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_second_host_changes_nothing_while_the_first_serves() {
    let mut first = Member::started(&Subject::kuorum(), &[]).await;
    first.client().put_for_sure(kv::put("k", "v")).await;
    assert!(first.data_dir().join("member/lock").is_dir());
    first.signal("STOP");

    // Without the lock of the store, only that of the directory is left to stop the second host.
    let store_lock = first.data_dir().join("member/store/lock");
    fs::remove_file(&store_lock).unwrap();
    let mut second = on_other_host(&first);
    let arguments = second.arguments();
    check_is_refused(&mut second, &arguments, IN_USE);

    let mut salvage = vec!["snapshot".into(), "salvage".into(), second.home().join("salvaged.db").into()];
    salvage.extend(["--data-dir".into(), second.data_dir().into()]);
    check_is_refused(&mut second, &salvage, "a member runs on this data directory");

    first.kill();
    assert_eq!(second.start_ready().await.count(kv::get("k")).await, 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn an_older_build_on_another_host_is_noticed_by_its_store() {
    let mut first = Member::started(&Subject::kuorum(), &[]).await;
    first.kill();

    // An older build has these two locks. A start without the probe would repair the tail of its WAL.
    let held = ["member/lock", "member/store/lock"].map(|name| File::open(first.data_dir().join(name)).unwrap());
    for file in &held {
        file.try_lock().unwrap();
    }
    let mut second = on_other_host(&first);
    let arguments = second.arguments();
    check_is_refused(&mut second, &arguments, IN_USE);

    // On its own host, the lock of the directory is enough.
    let [directory, store] = held;
    drop(store);
    refused(&first, &first.arguments()).says(&[IN_USE]);
    drop(directory);
}

fn directories(dir: &Path) -> Vec<PathBuf> {
    let mut found = vec![dir.to_owned()];
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(directories(&path));
        }
    }
    found
}

#[tokio::test]
async fn deleted_files_that_are_left_in_any_directory_stop_no_start() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let plant = |member: &Member| {
        let dirs = directories(member.data_dir());
        for dir in &dirs {
            fs::write(dir.join(".nfs00000000003c01a700000002"), "a deleted file").unwrap();
        }
        dirs.len()
    };
    fs::create_dir_all(member.data_dir().join("member/wal")).unwrap();
    plant(&member);
    member.start_ready().await.put_for_sure(kv::put("k", "v")).await;
    member.stop();

    let planted = plant(&member);
    assert_eq!(member.start_ready().await.count(kv::get("k")).await, 1);
    assert!(!member.log().contains("is left alone"), "{}", member.log());

    let kept = files::below(member.data_dir()).into_iter().filter(|path| path.to_string_lossy().contains("/.nfs"));
    assert_eq!(kept.count(), planted);
}
