package jsonmerge

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
)

type benchOrder struct {
	ID      string      `json:"id"`
	Version int         `json:"version"`
	Total   int         `json:"total"`
	Note    string      `json:"note"`
	Steps   []benchStep `json:"steps"`
}

type benchStep struct {
	Name   string  `json:"name"`
	Status string  `json:"status"`
	Cents  int     `json:"cents"`
	Weight float64 `json:"weight"`
}

// BenchmarkMerge measures the cost that Merge adds to json.Marshal for each kind of change.
func BenchmarkMerge(b *testing.B) {
	for _, steps := range []int{10, 800} { // 1 and 64 KB
		newOrder := func() *benchOrder {
			v := &benchOrder{ID: "parcel-1", Version: 1, Total: 5, Note: strings.Repeat("a note ", 20)}
			for i := range steps {
				v.Steps = append(v.Steps, benchStep{fmt.Sprint("a step of the way ", i), "RUNNING", i, 1.5})
			}
			return v
		}
		text, err := json.Marshal(newOrder())
		if err != nil {
			b.Fatal(err)
		}
		b.Run(fmt.Sprintf("%dKB/json.Marshal", len(text)>>10), func(b *testing.B) {
			v := newOrder()
			b.ReportAllocs()
			for b.Loop() {
				_, _ = json.Marshal(v)
			}
		})
		hidden := append(text[:len(text)-1:len(text)-1], `,"newer":{"n":1}}`...)
		inItems := []byte(strings.ReplaceAll(string(text), `"cents"`, `"newer":1,"cents"`))
		for _, c := range []struct {
			name   string
			text   []byte
			change func(*benchOrder)
		}{
			{"the Header", text, func(*benchOrder) {}},
			{"a member", text, func(v *benchOrder) { v.Total++ }},
			{"an item added", text, func(v *benchOrder) { v.Steps = append(v.Steps, benchStep{Name: "new"}) }},
			{"an item edited", text, func(v *benchOrder) { v.Steps[steps/2].Status = "DONE" }},
			{"every item edited", text, func(v *benchOrder) {
				for i := range v.Steps {
					v.Steps[i].Cents++
				}
			}},
			{"the Header, with an unknown member", hidden, func(*benchOrder) {}},
			{"the Header, with unknown members in items", inItems, func(*benchOrder) {}},
			{"an item edited, with unknown members in items", inItems, func(v *benchOrder) { v.Steps[steps/2].Status = "DONE" }},
		} {
			v := newOrder()
			v.Version++
			c.change(v)
			data, err := json.Marshal(v)
			if err != nil {
				b.Fatal(err)
			}
			b.Run(fmt.Sprintf("%dKB/%s", len(text)>>10, c.name), func(b *testing.B) {
				b.ReportAllocs()
				for b.Loop() {
					Merge(c.text, data, typeOf[benchOrder](false))
				}
			})
		}
	}
}
