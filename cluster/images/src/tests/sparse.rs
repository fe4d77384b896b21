//! Sparse files in the four formats of GNU tar.

use super::*;

const LENGTH: usize = 3_000_000;

/// Parts of a file: more than the old format has room for in two blocks.
fn parts() -> Vec<(usize, Vec<u8>)> {
    (0..40).map(|n| (n * 70_000, vec![b'a' + u8::try_from(n % 26).unwrap(); 1000 + n])).collect()
}

fn expected() -> Vec<u8> {
    let mut file = vec![0; LENGTH];
    for (at, part) in parts() {
        file[at..at + part.len()].copy_from_slice(&part);
    }
    file
}

fn stored() -> Vec<u8> {
    parts().into_iter().flat_map(|(_, part)| part).collect()
}

fn numbers() -> Vec<String> {
    parts().iter().flat_map(|(at, part)| [at.to_string(), part.len().to_string()]).collect()
}

fn assert_arrives(archive: &[u8]) {
    let paths = import(archive);
    assert!(paths[b"holes".as_slice()].data == expected(), "the file differs");
    assert_eq!(paths[b"after".as_slice()].data, b"x");
    assert_eq!(paths.len(), 3);
}

#[test]
fn the_old_format_has_its_list_in_the_header_and_behind_it() {
    let octal: Vec<u8> = parts()
        .iter()
        .flat_map(|(at, part)| format!("{at:011o}\0{:011o}\0", part.len()).into_bytes())
        .collect();
    let mut header = Header::new_gnu();
    header.set_path("holes").unwrap();
    header.set_entry_type(EntryType::GNUSparse);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(stored().len() as u64);
    let raw = header.as_mut_bytes();
    raw[386..482].copy_from_slice(&octal[..96]);
    raw[482] = 1;
    raw[483..495].copy_from_slice(format!("{LENGTH:011o}\0").as_bytes());
    header.set_cksum();
    let mut behind = vec![];
    let blocks: Vec<&[u8]> = octal[96..].chunks(21 * 24).collect();
    for (number, block) in blocks.iter().enumerate() {
        let start = behind.len();
        behind.extend(*block);
        behind.resize(start + 504, 0);
        behind.push(u8::from(number + 1 < blocks.len()));
        behind.resize(start + 512, 0);
    }
    behind.extend(stored());
    let mut tar = Tar::new();
    tar.0.append(&header, behind.as_slice()).unwrap();
    assert_arrives(&tar.file("after", b"x").finish());
}

#[test]
fn the_first_pax_formats_have_their_list_in_the_records() {
    let (length, numbers) = (LENGTH.to_string(), numbers());
    let mut records = vec![("GNU.sparse.size", length.as_bytes()), ("GNU.sparse.numblocks", b"40")];
    for pair in numbers.chunks(2) {
        records.push(("GNU.sparse.offset", pair[0].as_bytes()));
        records.push(("GNU.sparse.numbytes", pair[1].as_bytes()));
    }
    assert_arrives(&Tar::new().with_pax(&records, "holes", &stored()).file("after", b"x").finish());
    let map = numbers.join(",");
    let records: [(&str, &[u8]); 4] = [
        ("GNU.sparse.size", length.as_bytes()),
        ("GNU.sparse.numblocks", b"40"),
        ("GNU.sparse.name", b"holes"),
        ("GNU.sparse.map", map.as_bytes()),
    ];
    let archive = Tar::new().with_pax(&records, "GNUSparseFile.7/holes", &stored());
    assert_arrives(&archive.file("after", b"x").finish());
}

const INSIDE: [(&str, &[u8]); 4] = [
    ("GNU.sparse.major", b"1"),
    ("GNU.sparse.minor", b"0"),
    ("GNU.sparse.name", b"holes"),
    ("GNU.sparse.realsize", b"3000000"),
];

#[test]
fn the_last_pax_format_has_its_list_before_the_contents() {
    let mut inside = format!("40\n{}\n", numbers().join("\n")).into_bytes();
    inside.resize(inside.len().next_multiple_of(512), 0);
    inside.extend(stored());
    let archive = Tar::new().with_pax(&INSIDE, "GNUSparseFile.7/holes", &inside).file("after", b"x");
    assert_arrives(&archive.finish());
}

#[test]
fn a_list_that_does_not_fit_is_refused() {
    let lists =
        ["", "1\n", "x\n", "1\n5\n4\n", "1\n2999999\n4\n", "2\n9\n1\n0\n1\n", "999999999\n", "1\n0\n99999\n"];
    for list in lists {
        let mut inside = list.as_bytes().to_vec();
        inside.resize(512, 0);
        if list != "1\n5\n4\n" {
            inside.extend(b"data");
        }
        let text = refusal(&Tar::new().with_pax(&INSIDE, "x", &inside).finish());
        assert!(text.contains("sparse") && text.contains("holes"), "{list:?}: {text}");
    }
}

#[test]
fn a_huge_hole_is_refused() {
    let records: [(&str, &[u8]); 2] =
        [("GNU.sparse.size", b"9000000000000000000"), ("GNU.sparse.map", b"0,1")];
    let text = refusal(&Tar::new().with_pax(&records, "holes", b"x").finish());
    assert!(text.contains("bytes in holes"), "{text}");
}
