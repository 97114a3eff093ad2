package main

import "fmt"

// sustainedMetrics have values only in the sustained rows.
var sustainedMetrics = []metric{
	{"/first", "per second", func(s sample) float64 { return s.FirstRate }},
	{"/first/cpu", "µs of CPU", func(s sample) float64 { return s.FirstCPU }},
	{"/delay/normal", "µs", func(s sample) float64 { return s.NormalDelay }},
	{"/delay/after", "µs", func(s sample) float64 { return s.DelayAfter }},
}

var sustainedLines = []line{
	{result: "/first", label: "first 10 s, jobs/s"},
	{result: "/first/cpu", label: "… CPU per job, µs"},
	{result: "", label: "whole time, jobs/s"},
	{result: "/cpu", label: "… CPU per job, µs"},
	{result: "/cpu/client", label: "… client CPU per job, µs"},
	{result: "/delay/normal", label: "normal delay, µs"},
	{result: "/delay/after", label: "delay 0 to 3 s after the backlog, µs"},
}

// sustainedTables returns a row's comparisons with the other engine and with the base revision.
func sustainedTables(r rowSpec) []table {
	other := riverName
	if r.jobs.dbos > 0 {
		other = dbosName
	}
	var lines []line
	for _, l := range sustainedLines {
		lines = append(lines, line{r.name + l.result, l.label})
	}
	return []table{
		{r.name, []column{{mongostoreName, mongostoreName}, {other, other}}, lines},
		{baseTitle, baseColumns, lines},
	}
}

func formatSustainedSample(s sample) string {
	if s == (sample{}) {
		return "not supported"
	}
	text := fmt.Sprintf("first 10 s: %.0f/s, CPU %.0f µs;  whole time: %.0f/s, CPU %.0f µs (client %.0f)",
		s.FirstRate, s.FirstCPU, 1e6/s.Time, s.CPU, s.ClientCPU)
	if s.NormalDelay != 0 {
		text += fmt.Sprintf(";  delay: normal %.1f ms, after %.1f ms", s.NormalDelay/1e3, s.DelayAfter/1e3)
	}
	return text
}
