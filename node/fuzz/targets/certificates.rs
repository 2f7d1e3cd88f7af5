#![no_main]
include!("../main.rs");
