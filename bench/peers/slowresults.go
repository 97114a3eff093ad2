package main

import (
	"fmt"
	"math"
	"strings"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// The targets of mongostore with slow handlers.
const (
	minUtilisation = 0.95
	maxOverIdeal   = 1.05
	maxOverRiver   = 1.0
)

// SlowResults is the "slow" section of results.json. It is measured separately, so it records its own
// versions.
type SlowResults struct {
	Versions []string     `json:"versions"`
	Cores    int          `json:"cores"`
	Rounds   int          `json:"rounds"`
	Rows     []SlowResult `json:"rows"`
}

// SlowResult holds the results of one scenario.
type SlowResult struct {
	Name      string                  `json:"name"`
	Label     string                  `json:"label"`
	Engines   map[string]EngineResult `json:"engines"`
	OverRiver Ratio                   `json:"total_over_river"`
}

// EngineResult holds an engine's medians over the rounds, and its total number of duplicate runs.
type EngineResult struct {
	Seconds     float64 `json:"total_seconds"`
	OverIdeal   float64 `json:"total_over_ideal"`
	Utilisation float64 `json:"utilisation"`
	Duplicates  int     `json:"duplicates"`
}

func slowResultOf(s scenario, scores map[string][]score) SlowResult {
	r := SlowResult{Name: s.name, Label: s.label, Engines: map[string]EngineResult{}}
	for engine, rounds := range scores {
		r.Engines[engine] = engineResultOf(rounds)
	}
	var ratios []float64
	for round, got := range scores[mongostoreName] {
		ratios = append(ratios, got.total.Seconds()/scores["river"][round].total.Seconds())
	}
	r.OverRiver = summarizeRatios(ratios, roundThousandths)
	return r
}

func engineResultOf(rounds []score) EngineResult {
	var seconds, overIdeal, utilisations []float64
	duplicates := 0
	for _, got := range rounds {
		seconds = append(seconds, got.total.Seconds())
		overIdeal = append(overIdeal, got.total.Seconds()/got.ideal.Seconds())
		utilisations = append(utilisations, got.utilisation)
		duplicates += got.duplicates
	}
	summarize := func(values []float64) float64 { return roundThousandths(harness.Median(values)) }
	return EngineResult{summarize(seconds), summarize(overIdeal), summarize(utilisations), duplicates}
}

// roundThousandths rounds to three decimals, because these ratios are all close to 1.
func roundThousandths(v float64) float64 { return math.Round(v*1000) / 1000 }

// publish replaces the "slow" section of results.json and its table in the docs.
func (r *SlowResults) publish() error {
	all, err := readResults()
	if err != nil {
		return err
	}
	all.Slow = r
	if err := all.write(); err != nil {
		return err
	}
	return markdown.WriteBlock(performancePage, slowBlock, r.markdown())
}

func (r *SlowResults) markdown() string {
	t := markdown.NewTable("backlog", "engine", "utilisation", "total time", "ratio to ideal", "ratio to river", "duplicates")
	for _, row := range r.Rows {
		our, river, ratio := row.Engines[mongostoreName], row.Engines["river"], row.OverRiver
		t.Row(row.Label, mongostoreName,
			fmt.Sprintf("%.1f %%", 100*our.Utilisation)+missedIf(our.Utilisation < minUtilisation),
			fmt.Sprintf("%.2f s", our.Seconds),
			fmt.Sprintf("%.3f", our.OverIdeal)+missedIf(our.OverIdeal > maxOverIdeal),
			fmt.Sprintf("%.3f (%.3f to %.3f)", ratio.Median, ratio.Min, ratio.Max)+missedIf(ratio.Median > maxOverRiver),
			our.Duplicates)
		t.Row("", "river", fmt.Sprintf("%.1f %%", 100*river.Utilisation), fmt.Sprintf("%.2f s", river.Seconds),
			fmt.Sprintf("%.3f", river.OverIdeal), "", river.Duplicates)
	}
	return t.String() + fmt.Sprintf("\nMeasured on %d cores with %s. Rounds: %d.\n", r.Cores, strings.Join(r.Versions, ", "), r.Rounds)
}

func missedIf(missed bool) string {
	if missed {
		return " **missed**"
	}
	return ""
}
