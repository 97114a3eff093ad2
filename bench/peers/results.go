package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"

	"github.com/execstore/mongostore/bench/internal/harness"
)

// Results is the content of results.json.
type Results struct {
	Versions []string     `json:"versions"`
	Base     string       `json:"base,omitempty"` // revision of the peers whose names end in beforeSuffix
	Cores    int          `json:"cores"`
	Rows     []Result     `json:"rows"`
	Slow     *SlowResults `json:"slow,omitempty"`
}

// Result is one metric of a row: each peer's median, and the ratio of each mongostore peer to river.
type Result struct {
	Name    string             `json:"name"` // such as drain/cpu
	Unit    string             `json:"unit"`
	Medians map[string]float64 `json:"medians"`
	Ratios  map[string]Ratio   `json:"ratios_to_river"`

	// Only the rows of package flow have these.
	RatiosToDBOS  map[string]Ratio `json:"ratios_to_dbos,omitempty"`
	RatiosToSteps map[string]Ratio `json:"ratios_to_steps,omitempty"` // to the same peer in the row "steps"
}

// Ratio is the median and range, over the rounds, of mongostore's value divided by another.
type Ratio struct {
	Median float64 `json:"median"`
	Min    float64 `json:"min"`
	Max    float64 `json:"max"`
}

// metric derives one published value from a sample.
type metric struct {
	name, unit string
	value      func(sample) float64
}

const commandsMetric = "/commands"

// metricsOf returns the metrics of a row. Latency rows have only a time.
func metricsOf(row string) []metric {
	if strings.HasPrefix(row, "latency") {
		return []metric{{"", "µs", func(s sample) float64 { return s.Time }}}
	}
	metrics := []metric{
		{"", "per second", func(s sample) float64 { return 1e6 / s.Time }},
		{"/cpu", "µs of CPU", func(s sample) float64 { return s.CPU }},
		{"/logged", "bytes logged", func(s sample) float64 { return s.LogBytes }},
	}
	if row == stepsRow || isFlowRow(row) {
		metrics = append(metrics, metric{commandsMetric, "commands", func(s sample) float64 { return s.Commands }})
	}
	return metrics
}

func resultsOf(ctx context.Context, all samples, mongo *mongoServer, postgres *postgresServer) (*Results, error) {
	servers, err := serverVersions(ctx, mongo, postgres)
	if err != nil {
		return nil, err
	}
	return &Results{Versions: append(clientVersions(riverName, dbosName), servers...), Base: baseRevision, Cores: runtime.NumCPU(), Rows: all.results()}, nil
}

func (all samples) results() (rows []Result) {
	for _, row := range noopRows {
		for _, g := range metricsOf(row.name) {
			if all[row.name] != nil {
				rows = append(rows, all.resultOf(row.name, g))
			}
		}
	}
	return rows
}

func (all samples) resultOf(row string, g metric) Result {
	r := Result{
		Name: row + g.name, Unit: g.unit, Medians: map[string]float64{},
		Ratios: map[string]Ratio{}, RatiosToDBOS: map[string]Ratio{}, RatiosToSteps: map[string]Ratio{},
	}
	for peer, got := range all[row] {
		onPostgres := peer == riverName || peer == dbosName
		if onPostgres && g.name == commandsMetric {
			continue
		}
		var values []float64
		for _, s := range got {
			values = append(values, g.value(s))
		}
		if r.Medians[peer] = roundSignificant(harness.Median(values)); onPostgres {
			continue
		}
		compare := func(ratios map[string]Ratio, baseline []sample) {
			if baseline != nil {
				ratios[peer] = g.ratio(got, baseline)
			}
		}
		compare(r.Ratios, all[row][riverName])
		if isFlowRow(row) && g.name != commandsMetric {
			compare(r.RatiosToDBOS, all[row][dbosName])
		}
		if row == flowConcurrentRow {
			compare(r.RatiosToSteps, all[stepsRow][peer])
		}
	}
	return r
}

// ratio divides the values of the same round.
func (g metric) ratio(got, baseline []sample) Ratio {
	var ratios []float64
	for round, s := range got {
		ratios = append(ratios, g.value(s)/g.value(baseline[round]))
	}
	return summarizeRatios(ratios, roundSignificant)
}

func summarizeRatios(ratios []float64, round func(float64) float64) Ratio {
	return Ratio{round(harness.Median(ratios)), round(slices.Min(ratios)), round(slices.Max(ratios))}
}

// roundSignificant rounds to three significant digits; further digits would be noise.
func roundSignificant(v float64) float64 { return harness.Round(v, 3) }

var modulePaths = map[string]string{riverName: "github.com/riverqueue/river", dbosName: "github.com/dbos-inc/dbos-transact-golang"}

// clientVersions returns the versions of Go, of mongostore and of the named engines.
func clientVersions(engines ...string) []string {
	all := []string{"Go " + strings.TrimPrefix(runtime.Version(), "go"), mongostoreName + " " + commit}
	info, _ := debug.ReadBuildInfo()
	for _, engine := range engines {
		for _, m := range info.Deps {
			if m.Path == modulePaths[engine] {
				all = append(all, engine+" "+strings.TrimPrefix(m.Version, "v"))
			}
		}
	}
	return all
}

func serverVersions(ctx context.Context, mongo *mongoServer, postgres *postgresServer) ([]string, error) {
	mongoVersion, err := mongo.version(ctx)
	if err != nil {
		return nil, err
	}
	postgresVersion, err := postgres.version(ctx)
	return []string{mongoVersion, postgresVersion}, err
}

// formatMedian returns a peer's median, or "" if the peer does not support the row.
func (r Result) formatMedian(peer string) string {
	v, ok := r.Medians[peer]
	if !ok {
		return ""
	}
	return harness.FormatNumber(v)
}

func (r Ratio) String() string {
	if r == (Ratio{}) {
		return ""
	}
	return fmt.Sprintf("%.2f (%.2f to %.2f)", r.Median, r.Min, r.Max)
}

const resultsFile = "results.json"

func (r *Results) write() error {
	text, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(resultsFile, append(text, '\n'), 0o644)
}

func readResults() (*Results, error) {
	text, err := os.ReadFile(resultsFile)
	if err != nil {
		return nil, err
	}
	r := &Results{}
	return r, json.Unmarshal(text, r)
}
