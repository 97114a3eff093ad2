package main

import (
	"fmt"
	"math"
	"strconv"

	"github.com/execstore/mongostore/bench/internal/harness"
)

// SlowResults holds the rows with slow handlers.
type SlowResults struct {
	Environment
	Rows []SlowResult `json:"rows"`
}

// SlowResult holds the results of one scenario.
type SlowResult struct {
	Name      string                  `json:"name"`
	Label     string                  `json:"label"`
	Engines   map[string]EngineResult `json:"engines"`
	OverRiver Ratio                   `json:"total_over_river"`
	OverBase  Ratio                   `json:"total_over_base,omitzero"`
}

// EngineResult holds an engine's medians over the rounds, and its total number of repeated handler calls.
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
	r.OverRiver = ratioOf(totalSeconds(scores[mongostoreName]), totalSeconds(scores[riverName]), roundThousandths)
	if base := scores[baseName]; base != nil {
		r.OverBase = ratioOf(totalSeconds(scores[mongostoreName]), totalSeconds(base), roundThousandths)
	}
	return r
}

func totalSeconds(rounds []score) (seconds []float64) {
	for _, got := range rounds {
		seconds = append(seconds, got.total.Seconds())
	}
	return seconds
}

func engineResultOf(rounds []score) EngineResult {
	var overIdeal, utilisations []float64
	duplicates := 0
	for _, got := range rounds {
		overIdeal = append(overIdeal, got.total.Seconds()/got.ideal.Seconds())
		utilisations = append(utilisations, got.utilisation)
		duplicates += got.duplicates
	}
	summarize := func(values []float64) float64 { return roundThousandths(harness.Median(values)) }
	return EngineResult{summarize(totalSeconds(rounds)), summarize(overIdeal), summarize(utilisations), duplicates}
}

// roundThousandths rounds to three decimals, because these ratios are all close to 1.
func roundThousandths(v float64) float64 { return math.Round(v*1000) / 1000 }

func (r SlowResults) markdown() string {
	var lines [][]string
	for _, row := range r.Rows {
		lines = append(lines, row.Engines[mongostoreName].formatCells(row.Label, mongostoreName, ""),
			row.Engines[riverName].formatCells("", riverName, row.OverRiver.format(3)))
		if base, ok := row.Engines[baseName]; ok {
			lines = append(lines, base.formatCells("", "base revision", row.OverBase.format(3)))
		}
	}
	headings := []string{"jobs", "engine", "utilisation", "total time", "time ÷ ideal", "mongostore's time ÷ this", "duplicates"}
	return formatTable(headings, lines) + "\n" + r.describe()
}

func (e EngineResult) formatCells(label, engine, ratio string) []string {
	return []string{
		label, engine, fmt.Sprintf("%.1f %%", 100*e.Utilisation), fmt.Sprintf("%.2f s", e.Seconds),
		fmt.Sprintf("%.3f", e.OverIdeal), ratio, strconv.Itoa(e.Duplicates),
	}
}
