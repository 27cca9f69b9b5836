//! Checks `tests/tour.txt`, from which a renamed test would otherwise drop out silently.

use std::fs;
use std::path::Path;

#[test]
fn every_test_of_the_tour_exists() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let tour = fs::read_to_string(tests.join("tour.txt")).unwrap();
    for line in tour
        .lines()
        .filter(|it| !it.is_empty() && !it.starts_with('#'))
    {
        let (module, name) = line.rsplit_once("::").expect(line);
        let file = tests.join(format!("tests/cluster/{}.rs", module.replace("::", "/")));
        let code = fs::read_to_string(file).expect(line);
        assert!(code.contains(&format!("#[test]\nfn {name}(")), "{line}");
    }
}
