// Faultreport generates the summary and tables of docs/reliability.md, and the headline in the
// README, from the reports of the fault suite.
//
//	go run ./scripts/faultreport [-page docs/reliability.md] [-readme README.md] FILE...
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

func main() {
	page := flag.String("page", "docs/reliability.md", "the `file` for the summary and tables")
	readme := flag.String("readme", "README.md", "the `file` for the headline")
	flag.Parse()
	if flag.NArg() == 0 {
		flag.Usage()
		os.Exit(2)
	}
	if err := run(flag.Args(), *page, *readme); err != nil {
		fmt.Fprintln(os.Stderr, "faultreport:", err)
		os.Exit(1)
	}
}

func run(files []string, page, readme string) error {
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
	return r.write(page, readme)
}

func (r *report) write(page, readme string) error {
	var errs []error
	if len(r.sharded) > 0 {
		errs = append(errs, markdown.WriteBlock(page, "sharded", r.shardedTables()))
	}
	if len(r.flows) > 0 {
		errs = append(errs, markdown.WriteBlock(page, "flow", r.flowTable()))
	}
	if len(r.mutants) > 0 || len(r.faults) > 0 { // the summary counts the rows that are kept
		errs = append(errs, r.writeMutants(page))
	}
	if len(r.faults) > 0 {
		errs = append(errs,
			markdown.WriteBlock(page, "summary", r.summary()),
			markdown.WriteBlock(page, "faults", r.faultTable()),
			markdown.WriteBlock(page, "histories", r.historyTable()),
			markdown.WriteBlock(readme, "reliability", r.headline()+"\n"),
		)
	}
	return errors.Join(errs...)
}
