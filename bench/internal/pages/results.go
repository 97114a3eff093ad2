package pages

import (
	"errors"
	"fmt"
	"path/filepath"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/overload"
)

// The series of a row. The first three are the peers' names in their results file.
const (
	mongostore = "mongostore"
	river      = "river"
	dbos       = "DBOS"
	baseline   = "baseline"
)

// row is a row of either results file.
type row struct {
	unit         string
	values       map[string]float64 // medians, by series
	ratios       map[string]float64 // medians of mongostore's value divided by that of a series
	overload     overload.Figures
	environments []environment
}

// results holds the rows by name, and records the outcome of each call of find.
type results struct {
	rows    map[string]row
	used    []environment
	missing []error
}

// find returns a row, and records an error if the row lacks one of the series.
func (r *results) find(name string, series ...string) row {
	found := r.rows[name]
	for _, s := range series {
		if _, ok := found.values[s]; !ok {
			r.missing = append(r.missing, fmt.Errorf("the results have no row %s for %s: run its benchmark", name, s))
		}
	}
	r.used = append(r.used, found.environments...)
	return found
}

// ownRow holds the fields of a row of bench/results.json that the pages show.
type ownRow struct {
	Name, Unit  string
	Measured    float64 `json:"ours"`
	Baseline    float64 `json:"floor"`
	Ratio       float64
	Overload    overload.Figures
	Environment struct {
		Commit, Server, Go string
		Cores              int
	}
}

// peerSection holds the fields of a section of bench/peers/results.json that the pages show.
type peerSection struct {
	Versions []string
	Cores    int
	Rows     []struct {
		Name, Unit string
		Medians    map[string]float64
		Ratios     map[string]struct{ Median float64 }

		// Rows with slow handlers have these fields instead.
		Engines map[string]struct {
			Seconds float64 `json:"total_seconds"`
		}
		OverRiver struct{ Median float64 } `json:"total_over_river"`
	}
}

func readResults(root string) (*results, error) {
	var own []ownRow
	var peers struct {
		Sections []peerSection
		Slow     peerSection
	}
	err := errors.Join(
		harness.ReadJSON(filepath.Join(root, ownResultsFile), &own),
		harness.ReadJSON(filepath.Join(root, peerResultsFile), &peers),
	)
	if err != nil {
		return nil, err
	}
	r := &results{rows: map[string]row{}}
	r.addOwn(own)
	r.addSlow(peers.Slow)
	for _, section := range peers.Sections {
		r.addPeers(section)
	}
	return r, nil
}

func (r *results) addOwn(rows []ownRow) {
	for _, o := range rows {
		e := o.Environment
		r.rows[o.Name] = row{
			unit: o.Unit, overload: o.Overload,
			values:       map[string]float64{mongostore: o.Measured, baseline: o.Baseline},
			ratios:       map[string]float64{baseline: o.Ratio},
			environments: []environment{{e.Cores, []string{"Go " + e.Go, "MongoDB " + e.Server, mongostore + " " + e.Commit}}},
		}
	}
}

func (s peerSection) environment() environment { return environment{s.Cores, s.Versions} }

func (r *results) addPeers(s peerSection) {
	for _, p := range s.Rows {
		ratios := map[string]float64{}
		for peer, ratio := range p.Ratios {
			ratios[peer] = ratio.Median
		}
		r.rows[p.Name] = row{unit: p.Unit, values: p.Medians, ratios: ratios, environments: []environment{s.environment()}}
	}
}

func (r *results) addSlow(s peerSection) {
	for _, p := range s.Rows {
		values := map[string]float64{}
		for engine, got := range p.Engines {
			values[engine] = got.Seconds
		}
		ratios := map[string]float64{river: p.OverRiver.Median}
		r.rows[p.Name] = row{unit: "s", values: values, ratios: ratios, environments: []environment{s.environment()}}
	}
}
