package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"slices"
	"strings"
)

// Result is one row of results.json.
type Result struct {
	Name       string  `json:"name"`
	Topology   string  `json:"topology"`
	Unit       string  `json:"unit"`
	Ours       float64 `json:"ours"`
	Baseline   float64 `json:"floor"`
	Harel      float64 `json:"seed,omitempty"` // value of harel's algorithm, if measured
	Ratio      float64 `json:"ratio"`          // median of the per-round ratios of Ours to Baseline
	RatioWorse float64 `json:"ratio_worse"`    // quartile of those ratios in the unfavourable direction
	Better     string  `json:"better"`         // "lower" or "higher"
	Target     float64 `json:"bar,omitempty"`  // limit for Ratio on this topology; 0 if none
	P99Ours    float64 `json:"p99_ours"`       // in µs; 0 if the row does not time operations
	Note       string  `json:"note"`
}

const (
	lowerIsBetter  = "lower"
	higherIsBetter = "higher"
)

// rowSpec describes how to compute a Result from the variants of a measurement.
type rowSpec struct {
	name, unit, better    string
	ours, baseline, harel string             // variant names; harel may be empty
	target                float64            // limit for the ratio on a standalone; 0 if none
	targetOn              map[string]float64 // targets by topology; replaces target if not nil
	deterministic         bool               // free of noise, so a missed target fails even a smoke run
	note                  string
}

func (r rowSpec) targetFor(topology string) float64 {
	if r.targetOn != nil {
		return r.targetOn[topology]
	}
	if topology == standalone {
		return r.target
	}
	return 0
}

func (r rowSpec) variantNames() []string { return []string{r.ours, r.baseline, r.harel} }

// result computes the row from the samples of its variants.
func (r rowSpec) result(topology string, m measurement, got map[string]*samples) Result {
	ours, base := got[r.ours], got[r.baseline]
	res := Result{
		Name: r.name, Topology: topology, Unit: r.unit, Better: r.better, Target: r.targetFor(topology),
		Ours: roundSignificant(quantile(ours.values, 0.5)), Baseline: roundSignificant(quantile(base.values, 0.5)),
		P99Ours: roundSignificant(ours.p99()),
		Note:    fmt.Sprintf("%d rounds of %d ops, %d warm-up", len(ours.values), m.ops, warmUpRounds),
	}
	if r.note != "" {
		res.Note += "; " + r.note
	}
	if third := got[r.harel]; third != nil {
		res.Harel = roundSignificant(quantile(third.values, 0.5))
	}
	worse := 0.75
	if r.better == higherIsBetter {
		worse = 0.25
	}
	all := ratios(ours.values, base.values)
	res.Ratio, res.RatioWorse = roundSignificant(quantile(all, 0.5)), roundSignificant(quantile(all, worse))
	return res
}

// verdict describes whether the target is met, or returns "" if there is no target.
func (r Result) verdict() string {
	switch {
	case r.Target == 0:
		return ""
	case r.Better == lowerIsBetter && r.Ratio <= r.Target:
		return fmt.Sprintf("ok (≤ %.2f)", r.Target)
	case r.Better == higherIsBetter && r.Ratio >= r.Target:
		return fmt.Sprintf("ok (≥ %.2f)", r.Target)
	case r.Better == lowerIsBetter:
		return fmt.Sprintf("MISSED (≤ %.2f)", r.Target)
	default:
		return fmt.Sprintf("MISSED (≥ %.2f)", r.Target)
	}
}

func (r Result) missesTarget() bool { return strings.HasPrefix(r.verdict(), "MISSED") }

// roundSignificant rounds to four significant digits; further digits would be noise.
func roundSignificant(v float64) float64 {
	if v == 0 || math.IsNaN(v) || math.IsInf(v, 0) {
		return 0
	}
	scale := math.Pow(10, 3-math.Floor(math.Log10(math.Abs(v))))
	return math.Round(v*scale) / scale
}

func (r Result) formatHarel() string {
	if r.Harel == 0 {
		return ""
	}
	return formatNumber(r.Harel)
}

func formatNumber(v float64) string {
	switch {
	case v >= 1000:
		return fmt.Sprintf("%.0f", v)
	case v >= 10:
		return fmt.Sprintf("%.1f", v)
	default:
		return fmt.Sprintf("%.2f", v)
	}
}

const lineFormat = "%-28s %-13s %-15s %9s %9s %9s  %6s %6s  %9s  %s\n"

func printHeader(w io.Writer) {
	fmt.Fprintf(w, lineFormat, "name", "topology", "unit", "measured", "baseline", "harel", "ratio", "worse", "p99 µs", "target")
}

func (r Result) print(w io.Writer) {
	p99 := ""
	if r.P99Ours != 0 {
		p99 = formatNumber(r.P99Ours)
	}
	fmt.Fprintf(w, lineFormat, r.Name, r.Topology, r.Unit, formatNumber(r.Ours), formatNumber(r.Baseline), r.formatHarel(),
		fmt.Sprintf("%.3f", r.Ratio), fmt.Sprintf("%.3f", r.RatioWorse), p99, r.verdict())
}

func readResults(path string) ([]Result, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	var results []Result
	if err := json.Unmarshal(text, &results); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return results, nil
}

// writeResults merges results into the file by name and topology, so that a partial run keeps the other rows.
func writeResults(path string, results []Result) error {
	all, err := readResults(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	for _, r := range results {
		if i := slices.IndexFunc(all, r.isSameRow); i >= 0 {
			all[i] = r
		} else {
			all = append(all, r)
		}
	}
	slices.SortStableFunc(all, func(a, b Result) int {
		return cmp.Compare(topologyRank(a.Topology), topologyRank(b.Topology))
	})
	text, err := json.MarshalIndent(all, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(path, append(text, '\n'), 0o644)
}

func (r Result) isSameRow(other Result) bool {
	return r.Name == other.Name && r.Topology == other.Topology
}

func topologyRank(name string) int { return slices.Index(topologies, name) }

// printComparison prints the results of two runs in adjacent columns.
func printComparison(w io.Writer, base, now []Result) {
	const format = "%-28s %-13s %-15s %9s %9s  %6s %6s\n"
	fmt.Fprintf(w, "\n"+format, "name", "topology", "unit", "old value", "new value", "old", "new")
	for _, r := range now {
		i := slices.IndexFunc(base, r.isSameRow)
		if i < 0 {
			continue
		}
		b := base[i]
		fmt.Fprintf(w, format, r.Name, r.Topology, r.Unit, formatNumber(b.Ours), formatNumber(r.Ours),
			fmt.Sprintf("%.3f", b.Ratio), fmt.Sprintf("%.3f", r.Ratio))
	}
}

// printMarkdown prints all results as one table.
func printMarkdown(w io.Writer, results []Result) {
	fmt.Fprintln(w, "| name | topology | unit | measured | baseline | harel | ratio | worse quartile | p99 µs | target |")
	fmt.Fprintln(w, "|---|---|---|--:|--:|--:|--:|--:|--:|---|")
	for _, r := range results {
		fmt.Fprintf(w, "| %s | %s | %s | %s | %s | %s | %.2f | %.2f | %s | %s |\n", r.Name, r.Topology, r.Unit,
			formatNumber(r.Ours), formatNumber(r.Baseline), r.formatHarel(), r.Ratio, r.RatioWorse, formatNumber(r.P99Ours), r.verdict())
	}
}
