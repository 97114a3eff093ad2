package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"time"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/overload"
)

const resultsFile = "results.json"

// result is one row of results.json. Values are medians over the rounds.
type result struct {
	Name        string      `json:"name"`
	Unit        string      `json:"unit"`
	Measured    float64     `json:"ours"`
	Baseline    float64     `json:"floor,omitempty"`
	Ratio       float64     `json:"ratio,omitempty"` // median of the per-round ratios of Measured to Baseline
	MinRatio    float64     `json:"ratio_min,omitempty"`
	MaxRatio    float64     `json:"ratio_max,omitempty"`
	RatioBefore float64     `json:"ratio_before,omitempty"` // Ratio of the base revision
	Rounds      int         `json:"rounds"`
	Environment environment `json:"environment"`

	Overload       *overload.Figures `json:"overload,omitempty"` // only in the overload rows
	OverloadBefore *overload.Figures `json:"overload_before,omitempty"`
}

// environment is stored with each row, because a partial run replaces only some rows.
type environment struct {
	Commit string `json:"commit"`
	Base   string `json:"base,omitempty"`
	Server string `json:"server"`
	Go     string `json:"go"`
	Cores  int    `json:"cores"`
}

func (e environment) String() string {
	text := fmt.Sprintf("%d cores with Go %s, MongoDB %s, mongostore %s", e.Cores, e.Go, e.Server, e.Commit)
	if e.Base != "" {
		text += ", base revision " + e.Base
	}
	return text
}

func (r row) result(got samples, env environment) result {
	measured := got[r.measured]
	res := result{Name: r.name, Unit: r.unit, Measured: roundSignificant(harness.Median(measured)), Rounds: len(measured), Environment: env}
	if r.baseline == "" {
		return res
	}
	baseline := got[r.baseline]
	all := ratios(measured, baseline)
	res.Baseline = roundSignificant(harness.Median(baseline))
	res.Ratio = roundSignificant(harness.Median(all))
	res.MinRatio = roundSignificant(slices.Min(all))
	res.MaxRatio = roundSignificant(slices.Max(all))
	if before := got[basePrefix+r.measured]; before != nil {
		if own := got[basePrefix+r.baseline]; own != nil {
			baseline = own // the baseline also calls the library
		}
		res.RatioBefore = roundSignificant(harness.Median(ratios(before, baseline)))
	}
	return res
}

func ratios(dividends, divisors []float64) (all []float64) {
	for i := range dividends {
		all = append(all, dividends[i]/divisors[i])
	}
	return all
}

// roundSignificant rounds to four significant digits; further digits would be noise.
func roundSignificant(v float64) float64 { return harness.Round(v, 4) }

const lineFormat = "%-28s %10s %10s %-23s %-22s %6s  %s\n"

func printHeader() {
	fmt.Printf(lineFormat, "row", "measured", "baseline", "unit", "ratio", "before", "took")
}

func (r result) print(took time.Duration) {
	fmt.Printf(lineFormat, r.Name, formatValue(r.Measured), formatValue(r.Baseline), r.Unit,
		r.formatRatio(), formatValue(r.RatioBefore), took.Round(100*time.Millisecond))
}

// formatValue returns "" for a missing value.
func formatValue(v float64) string {
	if v == 0 {
		return ""
	}
	return harness.FormatNumber(v)
}

func (r result) formatRatio() string {
	switch {
	case r.Baseline == 0:
		return ""
	case r.Rounds == 1:
		return fmt.Sprintf("%.2f", r.Ratio)
	}
	return fmt.Sprintf("%.2f (%.2f to %.2f)", r.Ratio, r.MinRatio, r.MaxRatio)
}

// mergeResults replaces rows of the file by name, so that a partial run keeps the other rows.
func mergeResults(path string, results []result) error {
	var all []result
	if err := harness.ReadJSON(path, &all); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	for _, r := range results {
		if i := indexOfResult(all, r.Name); i >= 0 {
			all[i] = r
		} else {
			all = append(all, r)
		}
	}
	text, err := json.MarshalIndent(all, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(path, append(text, '\n'), 0o644)
}

func indexOfResult(results []result, name string) int {
	return slices.IndexFunc(results, func(r result) bool { return r.Name == name })
}
