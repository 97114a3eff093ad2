package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
)

// Results is results.json.
type Results struct {
	Versions []string     `json:"versions"`
	Cores    int          `json:"cores"`
	Rows     []Result     `json:"rows"`
	Slow     *SlowResults `json:"slow,omitempty"`
}

// Result is one gauge of a row: the medians of the peers, and how many times ours is theirs.
type Result struct {
	Name    string             `json:"name"` // such as drain/cpu
	Unit    string             `json:"unit"`
	Medians map[string]float64 `json:"medians"`
	Ratios  map[string]Ratio   `json:"ratios"`
}

// Ratio is the median over the rounds of ours divided by a peer's, with its spread.
type Ratio struct {
	Median float64 `json:"median"`
	Min    float64 `json:"min"`
	Max    float64 `json:"max"`
}

// gauge is one of the things that a sample tells.
type gauge struct {
	name, unit string
	of         func(sample) float64
}

// gauges are those of a row; a latency has no others than its time.
func gauges(row string) []gauge {
	if strings.HasPrefix(row, "latency") {
		return []gauge{{"", "µs", func(s sample) float64 { return s.Time }}}
	}
	return []gauge{
		{"", "per second", func(s sample) float64 { return 1e6 / s.Time }},
		{"/cpu", "µs of CPU", func(s sample) float64 { return s.CPU }},
		{"/logged", "bytes logged", func(s sample) float64 { return s.Logged }},
	}
}

func resultsOf(ctx context.Context, all samples, mongo *mongoServer, postgres *postgresServer) (*Results, error) {
	servers, err := serverVersions(ctx, mongo, postgres)
	if err != nil {
		return nil, err
	}
	r := &Results{Versions: append(versions("river", "DBOS"), servers...), Cores: runtime.NumCPU()}
	for _, row := range rows {
		for _, g := range gauges(row.name) {
			if byPeer := all[row.name]; byPeer != nil {
				r.Rows = append(r.Rows, resultOf(row.name+g.name, g, byPeer))
			}
		}
	}
	return r, nil
}

func resultOf(name string, g gauge, byPeer map[string][]sample) Result {
	r := Result{Name: name, Unit: g.unit, Medians: map[string]float64{}, Ratios: map[string]Ratio{}}
	for peer, got := range byPeer {
		values, ratios := make([]float64, len(got)), make([]float64, len(got))
		for round, s := range got {
			values[round] = g.of(s)
			ratios[round] = g.of(byPeer[ours][round]) / values[round]
		}
		r.Medians[peer] = round(median(values))
		if peer != ours {
			r.Ratios[peer] = Ratio{round(median(ratios)), round(slices.Min(ratios)), round(slices.Max(ratios))}
		}
	}
	return r
}

func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	half := len(sorted) / 2
	if len(sorted)%2 == 1 {
		return sorted[half]
	}
	return (sorted[half-1] + sorted[half]) / 2
}

// round keeps three digits: more would be noise.
func round(v float64) float64 {
	if v == 0 || math.IsNaN(v) || math.IsInf(v, 0) {
		return 0
	}
	scale := math.Pow(10, 2-math.Floor(math.Log10(math.Abs(v))))
	return math.Round(v*scale) / scale
}

var modulePaths = map[string]string{"river": "github.com/riverqueue/river", "DBOS": "github.com/dbos-inc/dbos-transact-golang"}

// versions are those of Go and of the engines.
func versions(engines ...string) []string {
	all := []string{"Go " + strings.TrimPrefix(runtime.Version(), "go")}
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

func (r *Results) print(w io.Writer) {
	fmt.Fprintf(w, "%d cores, %s\n", r.Cores, strings.Join(r.Versions, ", "))
	const format = "%-16s %-13s %10s %10s %10s  %-20s %-20s\n"
	fmt.Fprintf(w, format, "row", "unit", ours, "river", "DBOS", "ours ÷ river", "ours ÷ DBOS")
	for _, row := range r.Rows {
		fmt.Fprintf(w, format, row.Name, row.Unit, row.cell(ours), row.cell("river"), row.cell("DBOS"), row.Ratios["river"], row.Ratios["DBOS"])
	}
}

// cell is the median of a peer.
func (r Result) cell(peer string) string {
	v, ok := r.Medians[peer]
	if !ok {
		return ""
	}
	return number(v)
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
