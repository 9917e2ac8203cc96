//! Plots the results of a `perf` run: throughput over time, and latency by percentile.

use std::fs::{File, write};
use std::io;
use std::path::{Path, PathBuf};

use plotters::coord::Shift;
use plotters::prelude::{
    BitMapBackend, ChartBuilder, DrawingArea, DrawingBackend, IntoDrawingArea, IntoLogRange, LineSeries, RGBColor,
    SVGBackend, WHITE,
};
use plotters::style::{Color, FontStyle, register_font};

use crate::commands::perf::meter::{Report, format_micros, format_si};
use crate::exit::{Exit, Failure};

/// The embedded font, so that rendering needs no system fonts. See `font/LICENSE.txt`.
const FONT: &[u8] = include_bytes!("font/plot.ttf");
const FONT_NAME: &str = "sans-serif";

const SIZE: (u32, u32) = (1000, 760);
const LINE: RGBColor = RGBColor(0, 94, 162);
const GRID: RGBColor = RGBColor(225, 228, 232);
/// The number of points plotted in the chart of latency by percentile.
const POINTS: u32 = 200;

/// Parses the `--plot` path, which must end in `.svg` or `.png`.
pub(super) fn parse_plot_path(name: &str) -> Result<PathBuf, String> {
    match Path::new(name).extension().and_then(|extension| extension.to_str()) {
        Some("svg" | "png") => Ok(name.into()),
        _ => Err("the plot file name must end in .svg or .png".into()),
    }
}

/// Plots `report` to `file`, as SVG or PNG according to its extension.
pub(super) fn draw(report: &Report, file: &Path) -> Result<(), Failure> {
    let wrong =
        |what: &dyn std::fmt::Display| Failure::new(Exit::Failed, "plot", format!("cannot draw the plot: {what}"));
    let failed = |error: io::Error| Failure::file(file.display(), &error);
    register_font(FONT_NAME, FontStyle::Normal, FONT).map_err(|_| wrong(&"the embedded font is invalid"))?;
    if file.extension().is_some_and(|extension| extension == "svg") {
        let mut svg = String::new();
        chart(&SVGBackend::with_string(&mut svg, SIZE).into_drawing_area(), report).map_err(|error| wrong(&error))?;
        return write(file, svg).map_err(failed);
    }
    let (width, height) = SIZE;
    let mut pixels = vec![0; (width * height * 3) as usize];
    let area = BitMapBackend::with_buffer(&mut pixels, SIZE).into_drawing_area();
    chart(&area, report).map_err(|error| wrong(&error))?;
    drop(area);
    let mut png = png::Encoder::new(io::BufWriter::new(File::create(file).map_err(failed)?), width, height);
    png.set_color(png::ColorType::Rgb);
    let written = png.write_header().and_then(|mut png| png.write_image_data(&pixels));
    written.map_err(|error| failed(error.into()))
}

type Drawn<B> = Result<(), plotters::drawing::DrawingAreaErrorKind<<B as DrawingBackend>::ErrorType>>;

fn chart<B: DrawingBackend>(area: &DrawingArea<B, Shift>, report: &Report) -> Drawn<B> {
    area.fill(&WHITE)?;
    let (above, below) = area.split_vertically(SIZE.1 / 2);
    throughput(&above, report)?;
    latency(&below, report)?;
    area.present()
}

fn throughput<B: DrawingBackend>(area: &DrawingArea<B, Shift>, report: &Report) -> Drawn<B> {
    let steps = &report.records_per_second_by_step;
    let highest = steps.iter().copied().fold(1.0, f64::max);
    let end = report.step_seconds * steps.len().max(1) as f64;
    let mut chart = ChartBuilder::on(area)
        .caption(format!("records/s over time, {}", report.what), (FONT_NAME, 20))
        .margin(12)
        .margin_right(32)
        .x_label_area_size(40)
        .y_label_area_size(70)
        .build_cartesian_2d(0.0..end, 0.0..highest * 1.05)?;
    chart
        .configure_mesh()
        .light_line_style(WHITE)
        .bold_line_style(GRID)
        .label_style((FONT_NAME, 14))
        .x_desc("seconds")
        .x_label_formatter(&|seconds| label(&format!("{seconds:.2}")))
        .y_label_formatter(&|rate| label(&format_si(*rate)))
        .draw()?;
    let at = |(step, rate): (usize, &f64)| ((step as f64 + 0.5) * report.step_seconds, *rate);
    chart.draw_series(LineSeries::new(steps.iter().enumerate().map(at), LINE.stroke_width(2)))?;
    Ok(())
}

/// Draws latency by percentile on a logarithmic axis, so that 90 %, 99 % and 99.9 % are evenly spaced.
fn latency<B: DrawingBackend>(area: &DrawingArea<B, Shift>, report: &Report) -> Drawn<B> {
    let latencies = &report.latencies;
    let end = (latencies.len() as f64).clamp(100.0, 1e6);
    let micros = |one_in: f64| latencies.value_at_quantile(1.0 - 1.0 / one_in) as f64 / 1e3;
    let points: Vec<_> = (0..=POINTS).map(|at| end.powf(f64::from(at) / f64::from(POINTS))).collect();
    let (lowest, highest) = (micros(1.0).max(0.1), micros(end).max(1.0));
    // Round the range out to powers of ten, because only those grid lines get labels.
    let decades = 10f64.powf(lowest.log10().floor())..10f64.powf(highest.log10().ceil());
    let mut chart = ChartBuilder::on(area)
        .caption("latency by percentile", (FONT_NAME, 20))
        .margin(12)
        .margin_right(32)
        .x_label_area_size(40)
        .y_label_area_size(70)
        .build_cartesian_2d((1.0..end).log_scale(), decades.log_scale())?;
    chart
        .configure_mesh()
        .light_line_style(WHITE)
        .bold_line_style(GRID)
        .label_style((FONT_NAME, 14))
        .x_labels(7)
        .x_desc("percentile")
        .x_label_formatter(&|one_in| percentile(*one_in))
        .y_labels(5)
        .y_label_formatter(&|micros| label(&format_micros(*micros)))
        .draw()?;
    chart.draw_series(LineSeries::new(points.iter().map(|at| (*at, micros(*at).max(lowest))), LINE.stroke_width(2)))?;
    Ok(())
}

/// Removes trailing zeros after the decimal point from an axis label.
fn label(figure: &str) -> String {
    let (number, unit) = figure.split_once(' ').unwrap_or((figure, ""));
    let number = if number.contains('.') { number.trim_end_matches('0').trim_end_matches('.') } else { number };
    format!("{number} {unit}").trim_end().into()
}

fn percentile(one_in: f64) -> String {
    let percent = format!("{:.4}", 100.0 * (1.0 - 1.0 / one_in));
    format!("{} %", percent.trim_end_matches('0').trim_end_matches('.'))
}
