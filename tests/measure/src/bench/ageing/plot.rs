//! Draws measurements over rounds as an SVG line chart.

/// The size of the area within the axes, in pixels.
const AREA: (f64, f64) = (560.0, 180.0);
const COLOURS: [&str; 2] = ["#0969da", "#bc4c00"];
/// The number of intervals on each axis.
const TICKS: u8 = 4;

/// Returns the chart of named lines. Both axes begin at zero.
pub(super) fn svg(title: &str, lines: &[(&str, Vec<(usize, f64)>)]) -> String {
    let (width, height) = AREA;
    let points = || lines.iter().flat_map(|(_, points)| points);
    let right = points().map(|it| it.0 as f64).fold(1.0, f64::max);
    let top = (points().map(|it| it.1).fold(1.0, f64::max) / 20.0).ceil() * 20.0;
    let place = |round: f64, value: f64| (width * round / right, height * (1.0 - value / top));
    let mut parts = vec![format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="-40 -35 680 245" width="680" font-family="sans-serif" font-size="13">
<rect x="-40" y="-35" width="100%" height="100%" fill="white"/>
<text y="-14">{title}, by round</text>"#
    )];
    for share in (0..=TICKS).map(|tick| f64::from(tick) / f64::from(TICKS)) {
        let (round, value) = (right * share, top * share);
        let (x, y) = place(round, value);
        parts.push(format!(
            r#"<path d="M0 {y}H{width}" stroke="lightgray"/>
<text x="-8" y="{y}" dy="4" text-anchor="end">{value}</text>
<text x="{x}" y="{height}" dy="20" text-anchor="middle">{round:.0}</text>"#
        ));
    }
    for ((name, points), colour) in lines.iter().zip(COLOURS.iter().cycle()) {
        let points = Vec::from_iter(points.iter().map(|it| place(it.0 as f64, it.1)));
        let path = Vec::from_iter(points.iter().map(|(x, y)| format!("{x:.0},{y:.1}"))).join(" ");
        let (x, y) = points.last().copied().unwrap_or_default();
        parts.push(format!(
            r#"<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2"/>
<text x="{x:.0}" y="{y:.0}" dx="8" dy="4" fill="{colour}">{name}</text>"#
        ));
    }
    parts.join("\n") + "\n</svg>\n"
}
