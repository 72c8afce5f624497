//! Renders the list of metrics in `docs/metrics.md` from their registration, and checks the page.
//!
//! A registry omits each family that has no sample yet, so the rows are collected as they register.

use std::cell::RefCell;
use std::collections::BTreeMap;

use flotilla_model::id::NodeId;
use prometheus::core::Collector;

thread_local! {
    /// The table row of each of Flotilla's own families that this thread has registered.
    static ROWS: RefCell<BTreeMap<String, String>> = const { RefCell::new(BTreeMap::new()) };
}

pub(super) fn note(metric: &impl Collector) {
    for family in metric.desc() {
        let name = &family.fq_name;
        if name.starts_with("flotilla_") {
            let labels = family.variable_labels.join(", ");
            let row = format!("| `{name}` | {labels} | {} |\n", family.help);
            ROWS.with_borrow_mut(|rows| rows.insert(name.clone(), row));
        }
    }
}

#[test]
fn metrics_reference_is_up_to_date() {
    super::Metrics::new(NodeId(1)).expect("metric names are unique");
    let rows: String = ROWS.take().into_values().collect();
    let table = format!("| family | labels | help text |\n|---|---|---|\n{rows}");
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/metrics.md");
    let page = std::fs::read_to_string(path).expect("is readable");
    let marker = "<!-- A test generates the rest of this page. -->\n\n";
    let (guide, stored) = page.split_once(marker).expect("has the marker");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, format!("{guide}{marker}{table}")).expect("is writable");
    } else {
        assert!(stored == table, "run this test with UPDATE_DOCS=1");
    }
}
