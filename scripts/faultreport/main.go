// Faultreport generates the results in docs/reliability.md, the headlines in the README and the table of injected bugs
// in tests/README.md, from the reports of the fault suite.
//
//	go run ./scripts/faultreport [-page docs/reliability.md] [-readme README.md] [-tests tests/README.md] FILE...
//
// Each FILE has one JSON record per line, from any number of runs. A block changes only if there are records
// for it, and a mutant without a record keeps its row.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// lineWidth is the limit for the lines of generated paragraphs.
const lineWidth = 140

// pages has the paths of the files with generated blocks.
type pages struct{ reliability, readme, tests string }

func main() {
	var out pages
	flag.StringVar(&out.reliability, "page", "docs/reliability.md", "the `file` for the summary and the results")
	flag.StringVar(&out.readme, "readme", "README.md", "the `file` for the headlines")
	flag.StringVar(&out.tests, "tests", "tests/README.md", "the `file` for the table of injected bugs")
	flag.Parse()
	if flag.NArg() == 0 {
		flag.Usage()
		os.Exit(2)
	}
	if err := run(flag.Args(), out); err != nil {
		fmt.Fprintln(os.Stderr, "faultreport:", err)
		os.Exit(1)
	}
}

func run(files []string, out pages) error {
	r := newReport()
	for _, file := range files {
		f, err := os.Open(file)
		if err != nil {
			return err
		}
		err = r.read(f)
		_ = f.Close() // read-only file
		if err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
	}
	return r.write(out)
}

func (r *report) write(out pages) error {
	var errs []error
	if len(r.sharded) > 0 {
		errs = append(errs, markdown.WriteBlock(out.reliability, "sharded", r.shardedTable()))
	}
	if len(r.flows) > 0 {
		errs = append(errs,
			markdown.WriteBlock(out.reliability, "flow", r.flowResults()),
			markdown.WriteBlock(out.readme, "flow-headline", markdown.Wrap(r.flowHeadline(), lineWidth)+"\n"),
		)
	}
	if len(r.limits) > 0 {
		errs = append(errs, markdown.WriteBlock(out.reliability, "limits", r.limitsResults()))
	}
	if r.hosts != nil {
		errs = append(errs,
			markdown.WriteBlock(out.reliability, "hosts", r.hosts.results()),
			markdown.WriteBlock(out.readme, "hosts-headline", markdown.Wrap(r.hosts.headline(), lineWidth)+"\n"),
		)
	}
	if len(r.mutants) > 0 || len(r.faults) > 0 { // the summary counts the rows that are kept
		errs = append(errs, r.writeMutants(out))
	}
	if len(r.faults) > 0 {
		errs = append(errs,
			markdown.WriteBlock(out.reliability, "summary", r.summary()),
			markdown.WriteBlock(out.reliability, "faults", r.faultTable()),
			markdown.WriteBlock(out.reliability, "histories", r.historyTable()),
			markdown.WriteBlock(out.readme, "reliability", markdown.Wrap(r.headline(), lineWidth)+"\n"),
		)
	}
	return errors.Join(errs...)
}
