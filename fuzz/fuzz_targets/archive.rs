//! The records in which the files of a shared volume move.
#![no_main]

use blixard_agent::share::archive::record::Record;
use libfuzzer_sys::fuzz_target;

fn line(record: &Record) -> Vec<u8> {
    let mut line = Vec::new();
    record.write(&mut line).unwrap();
    line
}

fuzz_target!(|bytes: &[u8]| {
    let mut bytes = bytes;
    while let Ok(record) = Record::read(&mut bytes) {
        let written = line(&record);
        assert_eq!(line(&Record::read(&mut written.as_slice()).unwrap()), written);
    }
});
