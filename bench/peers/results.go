package main

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/pages"
)

// Results is the content of results.json.
type Results struct {
	Sections []NoopResults `json:"sections"` // each has the rows that were last measured together
	Slow     SlowResults   `json:"slow"`
}

// replace stores the measured rows as a new section, with the prefix before their names. All other rows stay.
func (r *Results) replace(prefix string, measured NoopResults) {
	measured.Rows = slices.Clone(measured.Rows)
	isMeasured := map[string]bool{}
	for i := range measured.Rows {
		measured.Rows[i].Name = prefix + measured.Rows[i].Name
		isMeasured[measured.Rows[i].Name] = true
	}
	for i := range r.Sections {
		r.Sections[i].Rows = slices.DeleteFunc(r.Sections[i].Rows, func(row Result) bool { return isMeasured[row.Name] })
	}
	r.Sections = slices.DeleteFunc(append(r.Sections, measured), func(s NoopResults) bool { return len(s.Rows) == 0 })
}

// Environment describes how a section was measured.
type Environment struct {
	Versions []string `json:"versions"`
	Base     string   `json:"base,omitempty"` // revision of the peer baseName
	Cores    int      `json:"cores"`
	Rounds   int      `json:"rounds"`
}

func newEnvironment(versions []string, rounds int) Environment {
	return Environment{versions, baseRevision, runtime.NumCPU(), rounds}
}

func (e Environment) describe() string {
	text := fmt.Sprintf("Measured on %d cores with %s", e.Cores, strings.Join(e.Versions, ", "))
	if e.Base != "" {
		text += ", base revision " + e.Base
	}
	return fmt.Sprintf("%s. Rounds: %d.\n", text, e.Rounds)
}

// NoopResults holds rows with no-op handlers.
type NoopResults struct {
	Environment
	Rows []Result `json:"rows"`
}

// Result is one metric of a row.
type Result struct {
	Name    string             `json:"name"` // such as drain/cpu
	Unit    string             `json:"unit"`
	Medians map[string]float64 `json:"medians"`          // by peer
	Ratios  map[string]Ratio   `json:"ratios,omitempty"` // of mongostore to each other peer
}

// Ratio is the median and range, over the rounds, of mongostore's value divided by another.
type Ratio struct {
	Median float64 `json:"median"`
	Min    float64 `json:"min"`
	Max    float64 `json:"max"`
}

// metric derives one published value from a sample. A value of 0 means that it was not measured.
type metric struct {
	name, unit string
	value      func(sample) float64
}

var documentsMetric = metric{"", "documents", func(s sample) float64 { return s.Documents }}

func (r rowSpec) metrics() []metric {
	if r.onlyMetric != nil {
		return []metric{*r.onlyMetric}
	}
	if r.isLatency {
		return []metric{{"", "µs", func(s sample) float64 { return s.Time }}}
	}
	return append([]metric{
		{"", "per second", func(s sample) float64 { return 1e6 / s.Time }},
		{"/cpu", "µs of CPU", func(s sample) float64 { return s.CPU }},
		{"/cpu/client", "µs of CPU", func(s sample) float64 { return s.ClientCPU }},
		{"/logged", "bytes logged", func(s sample) float64 { return s.LogBytes }},
		{"/commands", "commands", func(s sample) float64 { return s.Commands }},
	}, sustainedMetrics...)
}

func (all samples) results(groups []rowGroup) (results []Result) {
	for _, g := range groups {
		for _, row := range g.rows {
			if all[row.name] == nil {
				continue
			}
			byPeer := maps.Clone(all[row.name])
			if row.borrowed != "" {
				byPeer[row.borrowed] = all[row.needs][row.borrowed]
			}
			for _, m := range row.metrics() {
				if r := m.summarize(row.name, byPeer); len(r.Medians) > 0 {
					results = append(results, r)
				}
			}
		}
	}
	return results
}

func (m metric) summarize(row string, byPeer map[string][]sample) Result {
	r := Result{Name: row + m.name, Unit: m.unit, Medians: map[string]float64{}, Ratios: map[string]Ratio{}}
	ours := m.values(byPeer[mongostoreName])
	for peer, got := range byPeer {
		values := m.values(got)
		if values == nil {
			continue
		}
		r.Medians[peer] = roundSignificant(harness.Median(values))
		if peer != mongostoreName && ours != nil {
			r.Ratios[peer] = ratioOf(ours, values, roundSignificant)
		}
	}
	return r
}

// values returns the metric's value in each round, or nil if a round has none.
func (m metric) values(rounds []sample) (values []float64) {
	for _, s := range rounds {
		if m.value(s) == 0 {
			return nil
		}
		values = append(values, m.value(s))
	}
	return values
}

// ratioOf divides the values of the same round.
func ratioOf(dividends, divisors []float64, round func(float64) float64) Ratio {
	var ratios []float64
	for i, v := range dividends {
		ratios = append(ratios, v/divisors[i])
	}
	return Ratio{round(harness.Median(ratios)), round(slices.Min(ratios)), round(slices.Max(ratios))}
}

// roundSignificant rounds to three significant digits; further digits would be noise.
func roundSignificant(v float64) float64 { return harness.Round(v, 3) }

// format omits a range that has only one value.
func (r Ratio) format(decimals int) string {
	switch {
	case r == Ratio{}:
		return ""
	case r.Min == r.Max:
		return fmt.Sprintf("%.*f", decimals, r.Median)
	}
	return fmt.Sprintf("%.*f (%.*f to %.*f)", decimals, r.Median, decimals, r.Min, decimals, r.Max)
}

var modulePaths = map[string]string{riverName: "github.com/riverqueue/river", dbosName: "github.com/dbos-inc/dbos-transact-golang"}

// versionsOf returns the versions of Go, of the peers and of their servers.
func versionsOf(ctx context.Context, peers []peer) ([]string, error) {
	clients := []string{"Go " + strings.TrimPrefix(runtime.Version(), "go"), mongostoreName + " " + commit}
	var servers []string
	info, _ := debug.ReadBuildInfo()
	for _, p := range peers {
		for _, m := range info.Deps {
			if m.Path == modulePaths[p.name] {
				clients = append(clients, p.name+" "+strings.TrimPrefix(m.Version, "v"))
			}
		}
		version, err := p.server.version(ctx)
		if err != nil {
			return nil, err
		}
		servers = append(servers, version)
	}
	return append(clients, slices.Compact(servers)...), nil
}

const resultsFile = "results.json"

// publish changes results.json and regenerates the tables, if shouldWriteResults allows it.
func publish(change func(*Results)) error {
	if !shouldWriteResults() {
		return nil
	}
	all, err := readResults()
	if err != nil {
		return err
	}
	change(all)
	text, err := json.MarshalIndent(all, "", "  ")
	if err != nil {
		return err
	}
	if err := os.WriteFile(resultsFile, append(text, '\n'), 0o644); err != nil {
		return err
	}
	return pages.Write("../..")
}

func readResults() (*Results, error) {
	r := &Results{}
	return r, harness.ReadJSON(resultsFile, r)
}
