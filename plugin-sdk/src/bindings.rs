//! The output of wit-bindgen for `wit/policy.wit`: a world for the host calls, and one for each interface that a plugin
//! exports.
//!
//! Each world carries its part of the component's type in a custom section of the module. The section of an exporting
//! world is written where its macro is used, so a plugin's module describes the kinds it has and no others. The encoder
//! leaves out whatever is described as imported and never called.

/// All host calls. Parameters are borrowed, so a call copies nothing that the plugin keeps.
pub mod host {
    wit_bindgen::generate!({
        path: "wit",
        inline: "
            package kuorum:sdk-host;
            world host {
                import kuorum:policy/log@0.1.0;
                import kuorum:policy/metrics@0.1.0;
                import kuorum:policy/kv-read@0.1.0;
                import kuorum:policy/request-values@0.1.0;
                import kuorum:policy/request-leases@0.1.0;
                import kuorum:policy/delete-impact@0.1.0;
                import kuorum:policy/calendar@0.1.0;
                import kuorum:policy/backup-rules@0.1.0;
                import kuorum:policy/backup-status@0.1.0;
                import kuorum:policy/notices@0.1.0;
                import kuorum:policy/state@0.1.0;
                import kuorum:policy/membership@0.1.0;
                import kuorum:policy/diagnostics@0.1.0;
                import kuorum:policy/outbound-http@0.1.0;
                import kuorum:policy/http-stream@0.1.0;
                import kuorum:policy/files@0.1.0;
            }
        ",
        additional_derives: [PartialEq, Eq],
        ownership: Borrowing { duplicate_if_necessary: false },
        generate_all,
    });
}

pub mod lifecycle {
    wit_bindgen::generate!({
        path: "wit",
        inline: "package kuorum:sdk-lifecycle; world lifecycle { export kuorum:policy/lifecycle@0.1.0; }",
        additional_derives: [PartialEq, Eq],
        with: { "kuorum:policy/types@0.1.0/failure": crate::Failure },
        generate_unused_types: true,
        generate_all,
        pub_export_macro: true,
    });
}

/// Generates the bindings of one plugin kind. They share the context and failure types of the lifecycle interface.
///
/// The fields and cases after the world stay for earlier plugins. The docs show the methods that replace them.
macro_rules! kind {
    ($module:ident, $world:literal $(, $hidden:literal)*) => {
        pub mod $module {
            wit_bindgen::generate!({
                path: "wit",
                inline: $world,
                with: {
                    "kuorum:policy/types@0.1.0": crate::bindings::lifecycle::kuorum::policy::types,
                    "kuorum:policy/types@0.1.0/failure": crate::Failure,
                },
                additional_derives: [PartialEq, Eq],
                additional_member_attributes: { $($hidden: [#[doc(hidden)]],)* },
                generate_all,
                pub_export_macro: true,
            });
        }
    };
}

kind!(
    compaction,
    "package kuorum:sdk-compaction; world compaction { export kuorum:policy/compaction@0.1.0; }",
    "kuorum:policy/compaction@0.1.0/input.backup-floor",
    "kuorum:policy/compaction@0.1.0/plan.next-call-in-ms"
);
kind!(
    quota,
    "package kuorum:sdk-quota; world quota { export kuorum:policy/quota@0.1.0; }",
    "kuorum:policy/quota@0.1.0/decision.next-call-in-ms"
);
kind!(admission, "package kuorum:sdk-admission; world admission { export kuorum:policy/admission@0.1.0; }");
kind!(
    backup_schedule,
    "package kuorum:sdk-backup-schedule; world backup-schedule { export kuorum:policy/backup-schedule@0.1.0; }",
    "kuorum:policy/backup-schedule@0.1.0/action.incremental",
    "kuorum:policy/backup-schedule@0.1.0/plan.next-call-in-ms"
);
kind!(
    backup_target,
    "package kuorum:sdk-backup-target; world backup-target { export kuorum:policy/backup-target@0.1.0; }"
);
