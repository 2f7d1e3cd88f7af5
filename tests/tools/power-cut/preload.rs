//! Cuts the power of a process that has this library in `LD_PRELOAD`. The variable `POWER_CUT` says how:
//!
//! | value | effect |
//! |---|---|
//! | `list DIR` | For each crash that would leave a new image of DIR, appends `SYNC CRASH FILE` to `DIR.cuts`. |
//! | `SYNC CRASH DIR` | Before that sync, saves what the crash leaves of DIR as `DIR.image`, and exits. |
//!
//! SYNC counts the syncs below DIR from 0. CRASH names a [`Crash`], and FILE is the file that was about to be synced.
//! The files that DIR has when the process begins count as durable.

use std::collections::HashSet;
use std::fs::File;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::model::{Crash, Model};

/// The exit code after a cut. A member has no other use for it.
const EXIT_CODE: i32 = 99;

/// A thread that syncs holds this lock, so no other sync passes it while it takes an image.
static PROCESS: Mutex<Option<Process>> = Mutex::new(None);

struct Process {
    model: Model,
    syncs: u32,
    task: Task,
}

enum Task {
    List { cuts: File, image_hashes: HashSet<u64> },
    Cut { sync: u32, crash: Crash, image: PathBuf },
}

#[expect(unsafe_code, reason = "the dynamic linker calls the functions of this section before `main`")]
#[unsafe(link_section = ".init_array")]
#[used]
static BEGIN: extern "C" fn() = begin;

/// Reads the variable, and the files as they are before the program changes any.
extern "C" fn begin() {
    let Ok(order) = std::env::var("POWER_CUT") else { return };
    let (first_word, rest) = order.split_once(' ').unwrap();

    let (root, task) = if first_word == "list" {
        (rest, Task::List { cuts: File::create(format!("{rest}.cuts")).unwrap(), image_hashes: HashSet::new() })
    } else {
        let (name, root) = rest.split_once(' ').unwrap();
        let crash = Crash::ALL.into_iter().find(|crash| format!("{crash:?}") == name).unwrap();
        (root, Task::Cut { sync: first_word.parse().unwrap(), crash, image: format!("{root}.image").into() })
    };
    *PROCESS.lock() = Some(Process { model: Model::new(Path::new(root)), syncs: 0, task });
}

/// Does the task for the sync of an open file, and then makes the file durable.
pub(crate) fn sync(descriptor: &Path) {
    let mut process = PROCESS.lock();
    let Some(Process { model, syncs, task }) = process.as_mut() else { return };
    let Some(name) = model.name_of(descriptor) else { return };

    match task {
        Task::List { cuts, image_hashes } => {
            for crash in Crash::ALL {
                let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(model.image(crash));
                if image_hashes.insert(hash) {
                    cuts.write_all(format!("{syncs} {crash:?} ./{}\n", name.display()).as_bytes()).unwrap();
                }
            }
        }
        Task::Cut { sync, crash, image } if sync == syncs => {
            model.save_image(*crash, image);
            #[expect(unsafe_code, reason = "`_exit` has no precondition; unlike `exit`, it runs no handler")]
            unsafe {
                libc::_exit(EXIT_CODE)
            }
        }
        Task::Cut { .. } => {}
    }

    *syncs += 1;
    model.sync(descriptor);
}
