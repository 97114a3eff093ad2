package jsonmerge

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
)

type parcel struct {
	ID      string  `json:"id"`
	Version int     `json:"version"`
	Total   int     `json:"total"`
	Note    string  `json:"note"`
	Steps   []piece `json:"steps"`
}

type piece struct {
	Name   string  `json:"name"`
	Status string  `json:"status"`
	Cents  int     `json:"cents"`
	Weight float64 `json:"weight"`
}

// BenchmarkMerge is what a commit pays beside json.Marshal, by what it changes.
func BenchmarkMerge(b *testing.B) {
	for _, steps := range []int{10, 800} { // 1 and 64 KB
		made := func() *parcel {
			v := &parcel{ID: "parcel-1", Version: 1, Total: 5, Note: strings.Repeat("a note ", 20)}
			for i := range steps {
				v.Steps = append(v.Steps, piece{fmt.Sprint("a step of the way ", i), "RUNNING", i, 1.5})
			}
			return v
		}
		text, err := json.Marshal(made())
		if err != nil {
			b.Fatal(err)
		}
		b.Run(fmt.Sprintf("%dKB/json.Marshal", len(text)>>10), func(b *testing.B) {
			v := made()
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
			change func(*parcel)
		}{
			{"the Header", text, func(*parcel) {}},
			{"a member", text, func(v *parcel) { v.Total++ }},
			{"an item added", text, func(v *parcel) { v.Steps = append(v.Steps, piece{Name: "new"}) }},
			{"an item edited", text, func(v *parcel) { v.Steps[steps/2].Status = "DONE" }},
			{"every item edited", text, func(v *parcel) {
				for i := range v.Steps {
					v.Steps[i].Cents++
				}
			}},
			{"the Header, with a hidden member", hidden, func(*parcel) {}},
			{"the Header, with hidden members in items", inItems, func(*parcel) {}},
			{"an item edited, with hidden members in items", inItems, func(v *parcel) { v.Steps[steps/2].Status = "DONE" }},
		} {
			v := made()
			v.Version++
			c.change(v)
			data, err := json.Marshal(v)
			if err != nil {
				b.Fatal(err)
			}
			b.Run(fmt.Sprintf("%dKB/%s", len(text)>>10, c.name), func(b *testing.B) {
				b.ReportAllocs()
				for b.Loop() {
					Merge(c.text, data, typeOf[parcel](false))
				}
			})
		}
	}
}
